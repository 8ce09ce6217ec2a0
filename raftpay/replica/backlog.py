"""Reads ahead for a backlog of committed commands, to fill the page cache. This helps after a restart.

Otherwise each payment with a random id would wait for its own disk read. Reading ahead changes no result, and ignores
errors: a command meets them again when it is applied.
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

# Reading ahead delays the first command, so it starts only at this backlog. A node that keeps up stays below it.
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
        """Cache the rows that `commands` will need, up to the first large command or _READ_BYTES_MAX of payloads.

        Each command is a log index with its payload. `epoch` is the epoch before the first one.
        """
        with suppress(StorageError, ValueError, RecursionError):
            yield from self._ledger.cache_rows(map(read_command, self._small_payloads(epoch, commands)))

    def _small_payloads(self, epoch: Epoch, commands: Iterable[tuple[int, bytes]]) -> Iterator[bytes]:
        size_bytes = 0
        for index, payload in commands:
            self.last_index = index
            size_bytes += len(payload)
            if len(payload) > _COMMAND_BYTES_MAX or size_bytes > _READ_BYTES_MAX:
                return
            epoch, command = advance(epoch, payload)
            if not command:
                continue
            version = command[0]
            if COMMAND_VERSION_MIN <= version <= COMMAND_VERSION:
                yield command
