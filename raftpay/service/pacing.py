"""Slows down the writes that cost much more than their size shows. Group commit asks which requests must wait.

1. While much metadata waits to be sealed, each caller may add only a little more. A post or a reversal inherits the
   metadata of its target, so a request needs room for the most that it could store, and is charged what it did store.
2. After a slow command, the large requests of its caller wait about as long again, if other callers are writing.
3. A request with much metadata is refused for now if the leader lacks the memory to apply and seal it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftpay.config import KIB, MIB
from raftpay.ledger import Ledger
from raftpay.ledger.types import METADATA_BYTES_MAX
from raftpay.service.calls import CallerConnection
from raftpay.service.write_queue import QueuedWrite

# A segment and a half.
UNSEALED_BYTES_MAX: Final = 48 * MIB
# Beyond that: for each caller, and each second.
ALLOWANCE_BYTES: Final = MIB
# A full batch of ordinary transfers takes less, round trips aside.
_USUAL_S: Final = 0.1
_REST_S_MAX: Final = 1.0
# A caller counts as writing for so long.
_RECENT_S: Final = 2.0
# Rule 3 applies from so many KiB on. A node then needs this reserve, and so many times the metadata: a follower may
# still be sealing the request before.
_MUCH_KIB: Final = 64
_RESERVE_BYTES: Final = 128 * MIB
_COPIES: Final = 8


class WriteThrottle:
    """small_events_max: as in the queue. memory_free_bytes: what the process can still get; None if unknown."""

    def __init__(self, ledger: Ledger, clock: Callable[[], float], small_events_max: int) -> None:
        self._ledger, self._clock, self._small_events_max = ledger, clock, small_events_max
        self.memory_free_bytes: Callable[[], int | None] = lambda: None
        # By caller: bytes of the allowance that ends at _renewal_s.
        self._spent: Counter[str] = Counter()
        self._renewal_s = 0.0
        # The metadata in memory after the last command, while sealing is behind.
        self._stored: int | None = None
        # By caller: when its last write ended, and until when it rests.
        self._wrote_s: dict[str, float] = {}
        self._rests_s: dict[str, float] = {}

    @property
    def _is_behind(self) -> bool:
        return len(self._ledger.boundaries) > 1 and self._ledger.unsealed_metadata_bytes > UNSEALED_BYTES_MAX

    def held(self, writes: Iterable[QueuedWrite]) -> set[QueuedWrite]:
        """The requests that must stay in the queue for now, and those behind them on their connections."""
        held, is_behind = set[QueuedWrite](), self._is_behind
        if not is_behind and not self._rests_s:
            return held
        now_s = self._clock()
        self._rests_s = {name: end_s for name, end_s in self._rests_s.items() if end_s > now_s}
        if now_s >= self._renewal_s:
            self._spent, self._renewal_s = Counter(), now_s + 1
        spent, connections = self._spent.copy(), set[CallerConnection]()
        for write in writes:
            name, cost = write.call.caller.name, is_behind * _metadata_bytes_max(write)
            is_resting = name in self._rests_s and write.request.weight > self._small_events_max
            if write.call.connection in connections or is_resting or (cost and spent[name] + cost > ALLOWANCE_BYTES):
                held.add(write)
                connections.add(write.call.connection)
            else:
                spent[name] += cost
        return held

    def complaint(self, heavy_kib: int) -> str:
        """Why a request with so much metadata cannot be taken now; "" if it can."""
        needed = _RESERVE_BYTES + _COPIES * heavy_kib * KIB
        if heavy_kib < _MUCH_KIB or (free := self.memory_free_bytes()) is None or free >= needed:
            return ""
        return (
            f"this request stores {heavy_kib} KiB of metadata, for which the leader needs {needed // MIB} MiB of free "
            f"memory; it has {free // MIB}. Nothing was written: send fewer events at once, or give the nodes more"
        )

    def ended(self, batch: Sequence[QueuedWrite], took_s: float) -> None:
        """The command of these requests has been applied. took_s: since it was proposed, less the network's part."""
        now_s, ledger, before = self._clock(), self._ledger, self._stored
        self._stored = ledger.unsealed_metadata_bytes + ledger.count_open_metadata_bytes() if self._is_behind else None
        grown = self._stored - before if before and self._stored else 0
        for write in batch:
            self._wrote_s[write.call.caller.name] = now_s
            if grown > 0:
                self._spent[write.call.caller.name] += min(grown, _metadata_bytes_max(write))
        if took_s > _USUAL_S:
            self._wrote_s = {name: at_s for name, at_s in self._wrote_s.items() if at_s > now_s - took_s - _RECENT_S}
            if len(self._wrote_s) > 1:
                name = max(batch, key=lambda write: write.request.weight).call.caller.name
                self._rests_s[name] = now_s + min(took_s - _USUAL_S, _REST_S_MAX)


def _metadata_bytes_max(write: QueuedWrite) -> int:
    request = write.request
    return 0 if request.is_plain else (request.event_count + request.successors) * METADATA_BYTES_MAX
