"""Type stubs for json_text.pyx, whose docstrings say what each name does."""

from collections.abc import Callable, Mapping
from typing import Any

SOURCE_CRC: int

def timestamp_of(time_ns: int) -> str: ...
def may_repeat_keys(data: bytes) -> bool: ...

# Any stands for TransferRecord, which this lower layer may not import.
class TransferEncoder:
    def __init__(
        self,
        in_python: Callable[[Any, Mapping[str, int]], bytes],
        *,
        encode: Callable[[object], bytes],
        names_of: Callable[[int], tuple[str, ...]],
        decimals_of: Callable[[str, Mapping[str, int]], int],
        of_holds: int,
    ) -> None: ...
    def json_of(self, record: Any, units: Mapping[str, int]) -> bytes: ...
