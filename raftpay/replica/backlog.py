"""Brings what many committed commands need from disk into the page cache at once, as after a restart on a cold disk.

One command after the other, each payment with a random id would wait for the disk by itself. This changes no result,
and ignores errors: a command meets them again when it is applied.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from raftpay.errors import StorageError
from raftpay.ledger import Ledger
from raftpay.ledger.command_codec import read_command
from raftpay.ledger.slices import Slices
from raftpay.ledger.types import COMMAND_VERSION, COMMAND_VERSION_MIN
from raftpay.replica.epochs import Epoch, advance

# A node that keeps up has fewer commands to apply, and the first must not wait for the reads of the others.
BACKLOG_MIN: Final = 16
# A larger command keeps the disk busy by itself.
_COMMAND_BYTES_MAX: Final = 64 << 10
_READ_BYTES_MAX: Final = 4 << 20


class BacklogReader:
    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        # The index of the last entry that has been looked at.
        self.last_index = 0

    def read(self, epoch: Epoch, commands: Iterable[tuple[int, bytes]]) -> Slices[None]:
        """Read for the first few thousand `commands`, which are log indexes with payloads. They begin in `epoch`."""
        with suppress(StorageError, ValueError, RecursionError):
            yield from self._ledger.cache_rows(map(read_command, self._small_payloads(epoch, commands)))

    def _small_payloads(self, epoch: Epoch, commands: Iterable[tuple[int, bytes]]) -> Iterator[bytes]:
        size_bytes = 0
        for index, payload in commands:
            self.last_index = index
            size_bytes += len(payload)
            if len(payload) > _COMMAND_BYTES_MAX or size_bytes > _READ_BYTES_MAX:
                return
            epoch, carried_out = advance(epoch, payload)
            if carried_out and COMMAND_VERSION_MIN <= carried_out[0] <= COMMAND_VERSION:
                yield carried_out
