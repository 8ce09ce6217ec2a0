"""Type stubs for paging.pyx, whose docstrings say what each name does."""

from collections.abc import Callable, Iterator
from typing import Any

class NotAtOnce(Exception): ...
class FilesLocked(NotAtOnce): ...

# Any stands for numpy arrays, which this package does not import, and for the classes of higher layers.
def copy_texts(data: bytes, sizes: Any, targets: Any, rows: Any, long_texts: Any) -> None: ...

class File:
    descriptor: int
    def __init__(
        self,
        pages: Any,
        header: Any,
        columns: list[tuple[tuple[int, ...], bool, str, str]],
        long_start: tuple[int, ...],
        sections: dict[str, tuple[int, int]],
        salts: tuple[int, int],
    ) -> None: ...

class Run:
    descriptor: int
    def __init__(self, pages: Any, shape: tuple[int, int, int, int], levels: list[tuple[int, int]]) -> None: ...

class Misses:
    count: int
    def wait(self) -> bool: ...

class Cache:
    reads: int
    misses: Misses | None
    misses_max: int

class Pager:
    def __init__(
        self,
        encoding: Any,
        lookup: Callable[[int], object],
        segment_of_row: Callable[[int], int],
        makers: tuple[type, type, type, type],
    ) -> None: ...

class Replier:
    cache: Cache
    def __init__(self, encoding: Any, archive: Any, end_until: Callable[[int], int], directory_bytes: int) -> None: ...
    def accounts(
        self, tables: Any, ids: list[str], rows: list[int | None], details: Iterator[tuple[str, str]]
    ) -> bytes: ...
    def transfers(self, tables: Any, ids: list[str], prefix: str) -> bytes: ...
    def balance_at(self, tables: Any, account: int, time: int) -> bytes | None: ...
    def page(
        self, tables: Any, account: int, query: Any, cursor: int, with_balances: bool, limits: tuple[int, int]
    ) -> tuple[bytes, int | None]: ...

class CacheMap:
    def __init__(self, descriptor: int, size_bytes: int) -> None: ...
