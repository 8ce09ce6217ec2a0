"""Sealing: writes complete segments of the ledger into the archive, off the event loop; then they leave memory.

No answer depends on when that happens. A full disk delays it, and the ledger keeps the rows until there is space.
If rows come faster than they are sealed, a leader slows them down: else its memory would run out.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftpay.errors import CorruptionError, DiskFullError, StorageError
from raftpay.history.archive import Archive
from raftpay.ledger import Ledger
from raftpay.ledger.snapshot.window import Segment
from raftpay.log import log_line
from raftpay.storage.background import BackgroundWorker, Steps
from raftpay.storage.journal_format import without_advice

logger = logging.getLogger("raftpay.node")

_RETRY_S: Final = 5.0
# From so many unsealed segments on, blocks of the ledger keep a distance in time, which grows with each segment more.
_UNSEALED_MAX: Final = 1.4
_DISTANCE_S_PER_SEGMENT: Final = 0.25
# So payments go on even if sealing hangs, and an even 27,000 a second are not slowed down.
_DISTANCE_S_MAX: Final = 0.15
# More than a leader lets pile up (server/write_queue.py).
_METADATA_BYTES_MAX: Final = 116 << 20


class Sealer:
    """Seals one node's history. clock: seconds, of the node's event loop.

    on_behind: called with the seconds for which no more rows should come. on_dropped: called when sealed rows
        have left the ledger.
    """

    def __init__(
        self, ledger: Ledger, archive: Archive, background: BackgroundWorker, clock: Callable[[], float]
    ) -> None:
        self._ledger, self._archive, self._background, self._clock = ledger, archive, background, clock
        self._is_busy = self._is_tending = False
        self._retry_at_s = 0.0
        self.on_behind: Callable[[float], None] = lambda seconds: None
        self.on_dropped: Callable[[], None] = lambda: None
        self._resume: Callable[[], None] | None = None
        # As of the last block: how much was unsealed, and when more could come.
        self._unsealed = self._block_s = 0.0

    def look(self) -> None:
        """Start to seal if there is anything to seal. Called after each command, on the event loop."""
        if self._is_busy:
            self._brake()
            return
        if len(self._ledger.boundaries) < 2 or self._clock() < self._retry_at_s:
            return
        segment = self._ledger.segments()[0]
        # After a restart a node may complete segments that it sealed in its previous life.
        outcome = "sealed" if segment.number >= self._archive.segments else "already sealed, and identical"
        self._is_busy = True
        self._background.run(self._steps(segment), lambda error: self._done(segment, outcome, error))

    def try_pause(self, pause: Callable[[], Callable[[], None]]) -> bool:
        """Stop applying until this segment is sealed, if the next entries might not fit into memory. That happens to a
        node that seals more slowly than its leader, or catches up. pause: returns what resumes.
        """
        if self._is_busy and self._ledger.unsealed_metadata_bytes > _METADATA_BYTES_MAX:
            self._resume = pause()
            return True
        return False

    def _brake(self) -> None:
        before, self._unsealed = self._unsealed, self._ledger.segments_in_memory
        if self._unsealed > before:
            now_s = self._clock()
            distance_s = min(_DISTANCE_S_MAX, (self._unsealed - _UNSEALED_MAX) * _DISTANCE_S_PER_SEGMENT)
            rest_s = min(distance_s, self._block_s + distance_s - now_s)
            self._block_s = now_s + max(0.0, rest_s)
            if rest_s > 0:
                self.on_behind(rest_s)

    def _steps(self, segment: Segment) -> Steps:
        rows = segment.rows()
        yield
        yield from self._archive.seal(rows)
        # Memory is returned only when nothing refers to the rows any more.
        del rows
        self._archive.store.rest()

    def _done(self, segment: Segment, outcome: str, error: StorageError | None) -> None:
        self._is_busy = False
        resume, self._resume = self._resume, None
        if resume is not None:
            resume()
        if isinstance(error, DiskFullError):
            self._retry_at_s = self._clock() + _RETRY_S
            log_line(logger, logging.WARNING, "no disk space to seal history, will retry", error=str(error))
            return
        if error is not None:
            raise error
        rows = segment.last - segment.first
        log_line(logger, logging.INFO, outcome, segment=segment.number, first_row=segment.first, rows=rows)
        # A snapshot may have taken the ledger past it meanwhile.
        if any(known.number == segment.number for known in self._ledger.segments()):
            self._ledger.drop_before(segment.number + 1)
            self.on_dropped()
        self.look()
        self.maintain_indexes()

    def maintain_indexes(self) -> None:
        """Build, merge and repair the indexes while they need that. Other background work takes turns with this."""
        for index in self._archive.indexes:
            if not self._is_tending and index.has_work:
                self._is_tending = True
                self._background.run(index.work(), self._tended)

    def _tended(self, error: StorageError | None) -> None:
        self._is_tending = False
        if isinstance(error, DiskFullError | CorruptionError):
            log_line(logger, logging.WARNING, "work on the index is put off", error=without_advice(error))
        elif error is not None:
            raise error
        self.maintain_indexes()
