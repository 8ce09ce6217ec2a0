"""Continuous backup: one follower ships what has been committed, twice a second, and now and then a snapshot.

Payments never wait for it. If the place of the backups is slow, full or not there, the log waits in the journal, and
`raftpay status` warns. What the journal has compacted meanwhile is in the next snapshot, which is shipped as well.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final, TypeVar

from raftpay.config import BackupConfig
from raftpay.errors import ConfigError, DamagedFileError, StorageError
from raftpay.log import log_line
from raftpay.operations import ShippingInfo
from raftpay.recovery.backups import Backups, SavedState, open_to_write
from raftpay.recovery.expiring import expire
from raftpay.recovery.outside import Outside
from raftpay.recovery.taking import first_missing, put_snapshot
from raftpay.replica.replica import Replica
from raftpay.storage.background import Background, StepRunnerOf, pause
from raftpay.storage.journal import Entry

logger = logging.getLogger("raftpay.node")

# Between two states, at most: a restore has to apply the log after the newest one. It applies this much in some five
# seconds; but a snapshot may be as large as all accounts, and is not shipped again for less log than that.
_STATE_INTERVAL_S: Final = 600.0
_STATE_LOG_BYTES: Final = 32 << 20
# Read from the journal on the event loop in one go.
_READ_BYTES_MAX: Final = 1 << 20
# So many blocks, or so many bytes, are written once more as one, unless they are long already.
_SHORT_BLOCKS_MIN: Final = 16
_SHORT_BLOCKS_MAX: Final = 60
_SHORT_BYTES_MAX: Final = 4 << 20
_EXPIRE_INTERVAL_S: Final = 86_400.0
# Longer than a follower that is well ever lags.
_STUCK_S: Final = 3.0

_STEP_S: Final = 0.05

T = TypeVar("T")
# Ships the log, or a state.
Ship = Callable[[Backups, bool], Awaitable[None]]


async def rest(seconds: float, is_awaited: Callable[[], bool]) -> None:
    """Pause for so long, or until somebody waits for the next round."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + seconds
    while True:
        await pause(min(seconds, _STEP_S))
        if loop.time() >= end_s or is_awaited():
            return


class Lane:
    """One of the two things that are shipped side by side, with a thread that waits for the target.

    complete_s: at that moment, by the loop's clock, everything was shipped. problem: why it stands still, or "".
    """

    def __init__(self, replica: Replica, threads: StepRunnerOf) -> None:
        loop = asyncio.get_running_loop()
        self._thread = threads(loop)
        self._background = Background(replica.disk, self._thread, 0)
        self.complete_s, self.problem = loop.time(), ""
        # The target may hang for ever, and the node must end all the same.
        self.leave = self._thread.leave

    async def run(self, work: Callable[[], T]) -> T:
        """The result of work that waits for the target. Raises StorageError."""
        results: list[T] = []

        def steps() -> Iterator[None]:
            try:
                results.append(work())
            except ConfigError as error:
                raise StorageError(str(error)) from error
            yield

        error = await self._background.finish(steps())
        if error is not None:
            raise error
        return results[0]


class Shipping:
    """Ships the books of one node's cluster while this node is the one to do it. Lives on the event loop.

    shipped_index: this node has reported everything up to this entry as backed up.
    _next: the first entry that is not in the backup.
    _gap: entries before this one may be missing, so a restore does not get there until a newer snapshot is shipped; 0
        if nothing is missing.
    _short: the entries in short blocks, which are yet to be written as one.
    _log_bytes: shipped since the last snapshot. _state_due_s: when to ship the next one however short the log.
    _committed: on a leader, its term, an index that the follower is to reach, and since when that is committed.
    _expire_due_s: when to remove again what need not be kept.
    """

    def __init__(self, replica: Replica, name: str, cluster_id: str, config: BackupConfig, outside: Outside) -> None:
        self._replica, self._name, self._cluster_id, self._config = replica, name, cluster_id, config
        self._now_s = asyncio.get_running_loop().time
        self._next, self._log_bytes, self._state_due_s, self._expire_due_s = 0, 0, 0.0, 0.0
        self._outside, self._gap, self.shipped_index = outside, 0, 0
        self._committed = 0, 0, 0.0
        self._short: list[Sequence[Entry]] = []
        # A long snapshot must not hold up the log.
        self._log, self._states = Lane(replica, outside.threads), Lane(replica, outside.threads)
        self._tasks: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._tasks = [
            asyncio.create_task(self._repeat(self._log, self._ship_log)),
            asyncio.create_task(self._repeat(self._states, self._ship_state)),
        ]

    @property
    def info(self) -> ShippingInfo:
        if not self._is_chosen() and not (self._log.problem or self._states.problem):
            return ShippingInfo(is_shipping=False, behind_s=0.0, problem="")
        # A snapshot on its way may take long; only one that fails is late.
        late = [lane for lane in (self._log, self._states) if lane is self._log or lane.problem]
        waits = "a snapshot is on its way, and the log cannot be restored without it" if self._gap else ""
        worst = min(late, key=lambda lane: lane.complete_s)
        return ShippingInfo(self._is_chosen(), self._now_s() - worst.complete_s, worst.problem or waits)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        self._log.leave()
        self._states.leave()

    def _is_chosen(self) -> bool:
        """The first by name of the followers that are up, and the leader if that one does not keep up. If two nodes see
        that differently, both ship the same.
        """
        raft = self._replica.raft
        epoch = self._replica.machine.epoch
        if not (epoch.is_open or epoch.heir):
            # Nothing is entered here but what another backup has.
            return False
        if not raft.is_voter or raft.leader is None:
            return False
        up = {peer.name: peer.match_index for peer in raft.peers() if peer.is_voter and peer.is_connected}
        if raft.leader == self._name:
            return bool(up) and self._is_stuck(up[min(up)] or 0)
        return min({self._name, *up} - {raft.leader}) == self._name

    def _is_stuck(self, match_index: int) -> bool:
        """Whether the follower that is to ship lacks what was committed seconds ago. With a full disk, or while it
        fetches a snapshot, it ships all that it has, and nothing seems to be wrong.
        """
        raft, now_s = self._replica.raft, self._now_s()
        term, index, since_s = self._committed
        if term == raft.term and match_index < index:
            return now_s - since_s > _STUCK_S
        self._committed = raft.term, raft.commit_index, now_s
        return False

    async def _repeat(self, lane: Lane, ship: Ship) -> None:
        """Ship again and again while this node is chosen."""
        backups: Backups | None = None
        try:
            while True:
                started_s = self._now_s()
                try:
                    backups = await self._ship_once(lane, ship, backups) if self._is_chosen() else None
                    lane.problem = ""
                    if lane is self._states or not self._gap:
                        lane.complete_s = started_s
                except StorageError as error:
                    if not lane.problem:
                        target = self._config.target
                        log_line(logger, logging.WARNING, "the backup stands still", target=target, error=str(error))
                    backups, lane.problem = None, str(error)
                await rest(self._config.interval_s, self._is_awaited)
        except Exception as error:
            # A bug of ours: the backup ends, payments go on, and `status` warns.
            lane.problem = f"this node has given it up: {error!r}. Restart it"
            logger.error("the continuous backup has ended", exc_info=error)

    async def _ship_once(self, lane: Lane, ship: Ship, backups: Backups | None) -> Backups:
        """backups: as returned the last time; None if others may have shipped since."""
        opened: Backups = await lane.run(self._open) if backups is None else backups
        try:
            await ship(opened, backups is None)
        except DamagedFileError as error:
            # The backup must not wait for the next scrub, which may be weeks away.
            await self._replica.scrubbing.look_at(error.name)
            raise
        return opened

    def _is_awaited(self) -> bool:
        """Whether an heir waits for the last entries."""
        return self._replica.machine.epoch.heir != 0 and 0 < self._next <= self._replica.raft.applied_index

    def _open(self) -> Backups:
        return open_to_write(self._config.target, self._config.key, self._outside)

    async def _ship_log(self, backups: Backups, begins: bool) -> None:
        """Ship everything that is applied now. begins: others may have shipped meanwhile."""
        raft, journal, last = self._replica.raft, self._replica.journal, self._replica.raft.applied_index
        if begins:
            first = journal.first_index
            missing = await self._log.run(partial(first_missing, backups, self._cluster_id, raft.founding_id, first))
            if not first <= self._next <= missing:
                self._skip_to(first)
            self._next, self._short = missing, []
        if self._next > last:
            # So that `status` warns of a target that is away before somebody pays.
            await self._log.run(backups.store.check)
        while self._next <= last:
            if self._next < journal.first_index:
                # The journal was compacted first.
                self._skip_to(journal.first_index)
                continue
            entries = journal.entries(self._next, last, bytes_max=_READ_BYTES_MAX)
            await self._put(backups, entries)
            self._log_bytes += _size(entries)
            self._next = entries[-1].index + 1
            await self._put_long(backups, entries)
        if not self._gap:
            self.shipped_index = last

    def _skip_to(self, index: int) -> None:
        """Earlier entries may be in no backup: a new snapshot has what is missing."""
        self._next, self._gap, self._short, self._state_due_s = index, index, [], 0.0

    async def _put(self, backups: Backups, entries: Sequence[Entry]) -> None:
        first, last, founding = entries[0].index, entries[-1].index, self._replica.raft.founding_id
        samples = [sample for sample in self._replica.machine.samples if first <= sample[0] <= last]
        await self._log.run(partial(backups.put_entries, self._cluster_id, founding, entries, samples))

    async def _put_long(self, backups: Backups, entries: Sequence[Entry]) -> None:
        """Write short blocks once more as one: a restore then has fewer to fetch, and `expire` removes the others."""
        self._short.append(entries)
        if len(self._short) < _SHORT_BLOCKS_MAX and sum(map(_size, self._short)) < _SHORT_BYTES_MAX:
            return
        if len(self._short) >= _SHORT_BLOCKS_MIN:
            await self._put(backups, list(chain.from_iterable(self._short)))
        self._short = []

    async def _ship_state(self, backups: Backups, begins: bool) -> None:
        """Ship the newest snapshot if it is time, and the digest of the books as they are now, which verifies it and
        the log.
        """
        snapshot, saved, founding = self._replica.snapshots.newest, None, self._replica.raft.founding_id
        enough = max(_STATE_LOG_BYTES, 0 if snapshot is None else snapshot.size_bytes)
        if not begins and self._log_bytes < enough and self._now_s() < self._state_due_s:
            return
        self._log_bytes, self._state_due_s = 0, self._now_s() + _STATE_INTERVAL_S
        if snapshot is not None:
            put = partial(put_snapshot, self._replica.disk, backups, self._cluster_id, founding, snapshot)
            saved = await self._states.run(put)
        index, digest = self._replica.raft.applied_index, await self._digest()
        while self._next <= index:
            if not self._is_chosen():
                self._state_due_s = 0.0
                return
            await pause(self._config.interval_s)
        reach = 1 if snapshot is None else snapshot.index + 1
        if self._gap > reach:
            # Meanwhile the journal was compacted before its entries were shipped: only a newer snapshot is of use.
            self._state_due_s = 0.0
            return
        state = SavedState(
            cluster_id=self._cluster_id,
            founding_id=founding,
            node=self._name,
            taken_ns=backups.clock_ns(),
            index=index,
            digest=digest,
            snapshot=saved,
        )
        await self._states.run(lambda: backups.add(state))
        self._gap = self._gap if self._gap > reach else 0
        if (days := self._config.keep_days) is not None and self._now_s() >= self._expire_due_s:
            # The ledger's time is that of a majority of the clocks.
            now_ns = self._replica.ledger.time
            await self._states.run(partial(expire, backups, self._cluster_id, keep_days=days, now_ns=now_ns))
            self._expire_due_s = self._now_s() + _EXPIRE_INTERVAL_S

    async def _digest(self) -> str:
        slices = self._replica.ledger.state_digest_in_slices()
        while True:
            try:
                next(slices)
            except StopIteration as ended:
                return str(ended.value)
            await asyncio.sleep(0)


def _size(entries: Sequence[Entry]) -> int:
    return sum(len(entry.payload) for entry in entries)
