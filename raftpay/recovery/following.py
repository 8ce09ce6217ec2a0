"""A standby: closed books that follow another cluster, by the log in its backup.

The leader reads each new block, and logs its entries as they are, with their times and their index in the other log. An
entry only has an effect directly after the one before it (replica/epochs.py), so none is applied twice or left out,
whoever leads.
"""

import asyncio
import logging
from contextlib import suppress
from functools import partial
from typing import Final

from raftpay.config import StandbyConfig
from raftpay.errors import (
    LeadershipLostError,
    NotCommitted,
    NotLeaderError,
    OutcomeUnknown,
    Rejected,
    StorageError,
    WrongBooksError,
)
from raftpay.log import log_line
from raftpay.operations import FollowingInfo
from raftpay.raft.entries import REGULAR
from raftpay.recovery.backups import Backups, Block, Sample, continuing, open_backups
from raftpay.recovery.heirs import Succession
from raftpay.recovery.outside import Outside
from raftpay.recovery.shipping import Lane, rest
from raftpay.replica.epochs import encode_followed, is_known
from raftpay.replica.replica import Replica
from raftpay.storage.journal import Entry

logger = logging.getLogger("raftpay.node")

_INTERVAL_S: Final = 1.0
# An idle cluster logs something every ten seconds.
_AGE_S_MAX: Final = 15.0
_SILENCE_S_MAX: Final = 60.0
# A leader that reaches its backup closes its books within a second or two of being told.
_CLOSING_S_MAX: Final = 3.0
# Proposed before the event loop has another turn.
_TURN_ENTRIES: Final = 32
_NO_OTHER_HEIR: Final = (
    "This standby is the heir, so no other one can take over. Stop it; once the first cluster is gone or has backed up "
    "its last entry, restore without [standby] and with another target in [backup], and run `raftpay open`"
)


class _GapError(StorageError):
    """The backup lacks an entry, and has later ones: only its snapshots lead there."""


class Following:
    """Follows while this node leads and the books are closed. Lives on the event loop.

    _time_ns: when the newest block was backed up that is in the books; 0 while that is not known.
    _complete_s: at that moment the books had everything that was backed up.
    _claimed_s: since then this cluster is the heir of the other one; None if this node does not know that.
    _problem: why it does not go on, or "". _has_gap: because the log in the backup does not go on.
    """

    def __init__(self, replica: Replica, cluster_id: str, config: StandbyConfig, outside: Outside) -> None:
        self._replica, self._cluster_id, self._config, self._outside = replica, cluster_id, config, outside
        self._now_s = asyncio.get_running_loop().time
        self._time_ns, self._problem, self._has_gap = 0, "", False
        self._complete_s, self._lease_s = 0.0, 0.0
        self._claimed_s: float | None = None
        self._backups: Backups | None = None
        self._lane = Lane(replica, outside.threads)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    @property
    def info(self) -> FollowingInfo | None:
        """None once the books have taken over: they follow nobody any more."""
        if self._has_taken_over():
            return None
        problem, age_s = self._problem, self._age_s()
        if not problem and self._time_ns and age_s > _SILENCE_S_MAX:
            problem = f"nothing has been backed up for {age_s:.0f} s: does the first cluster run, and make its backup?"
        return FollowingInfo(self._config.source, self._replica.machine.epoch.index, self._time_ns, problem)

    def _has_taken_over(self) -> bool:
        """Also if another has since. An empty disk has open books too, until it gets those of the others."""
        epoch = self._replica.machine.epoch
        return epoch.heir != 0 or (epoch.is_open and epoch.origin is not None)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            with suppress(asyncio.CancelledError):
                await self._task
        # The source may hang for ever, and the node must end all the same.
        self._lane.leave()

    async def take_over(self, *, accepts_loss: bool) -> None:
        """Make this cluster the heir of the other one, whose books are closed then. Returns once these books may be
        opened: they have everything or, with accepts_loss, everything that was backed up.

        Raises NotCommitted if nothing was changed; OutcomeUnknown while it is under way: call it again; Rejected if
        there is another heir.
        """
        epoch, own = self._replica.machine.epoch, self._replica.raft.founding_id
        if self._has_taken_over() or (epoch.origin is not None and epoch.origin.heir == own):
            return
        if self._task is not None and self._task.done():
            raise Rejected(f"this standby has stopped following: {self._problem}")
        if self._claimed_s is None:
            # Once claimed, there is no way back, whatever has happened to this standby since.
            objection = self._objection(accepts_loss=accepts_loss)
            claim = partial(self._claim, epoch.origin_id, own, is_ready=not objection)
            try:
                heir, self._lease_s = await self._lane.run(claim)
            except StorageError as error:
                raise OutcomeUnknown(f"the other cluster may have been told to close its books: {error}") from error
            if not heir:
                raise NotCommitted(objection)
            if heir != own:
                raise Rejected(
                    f"another cluster, founding {heir:x}, goes on with these books already. Restore this standby anew, "
                    "from the backup of that one. If that one is gone and never opened its books, restore without "
                    "[standby], and run `raftpay open`"
                )
            self._claimed_s = self._now_s()
        # Event loops read the clock once a turn, so a lease may end a moment late.
        if accepts_loss and self._complete_s > self._claimed_s + self._lease_s + _CLOSING_S_MAX:
            return
        why = self._problem or "its last entries have not arrived yet"
        raise OutcomeUnknown(f"the other cluster was told to close its books, and {why}")

    def _objection(self, *, accepts_loss: bool) -> str:
        """Why this standby must not take over now, or ""."""
        age_s = self._age_s()
        if self._has_gap:
            return f"this standby lacks payments that are in the backup: {self._problem}"
        if self._problem:
            return f"this standby could close the other cluster's books, but not open its own: {self._problem}"
        if accepts_loss or age_s <= _AGE_S_MAX:
            return ""
        why = f"it is {age_s:.0f} s behind" if self._time_ns else "it has just begun to follow"
        return f"this standby is not close enough to take over without a long pause: {why}"

    def _age_s(self) -> float:
        return (self._outside.clock_ns() - self._time_ns) / 1e9

    def _open(self) -> Backups:
        return open_backups(self._config.source, self._config.key, self._outside)

    def _claim(self, founding_id: int, own: int, *, is_ready: bool) -> tuple[int, float]:
        """The heir of the other cluster, this one if there was none and it is ready; and the longest lease of its
        leaders.
        """
        succession = Succession(self._open().store, self._cluster_id, founding_id)
        if is_ready:
            succession.claim(own)
        return succession.heir(), succession.lease_s()

    async def _run(self) -> None:
        try:
            while not self._has_taken_over():
                await self._try_catch_up()
                await rest(_INTERVAL_S, lambda: self._claimed_s is not None)
        except WrongBooksError as error:
            self._problem = str(error)
            log_line(logger, logging.ERROR, "the standby has stopped following", error=str(error))
        except Exception as error:
            # A bug of ours: the books stay as they are, and `status` warns.
            self._problem = f"this node has given it up: {error!r}. Restart it"
            logger.error("the standby has stopped following", exc_info=error)

    async def _try_catch_up(self) -> None:
        started_s = self._now_s()
        try:
            if self._replica.raft.role == "leader":
                await self._catch_up()
                self._complete_s = started_s
            self._problem, self._has_gap = "", False
        except WrongBooksError:
            raise
        except (NotLeaderError, LeadershipLostError):
            # The next leader goes on.
            self._problem, self._has_gap = "", False
        except StorageError as error:
            if not self._problem:
                source = self._config.source
                log_line(logger, logging.WARNING, "the standby does not follow", source=source, error=str(error))
            self._problem, self._has_gap = str(error), isinstance(error, _GapError)
            if self._has_gap:
                # Once it is the heir, there is nothing more to come.
                self._complete_s = started_s

    async def _catch_up(self) -> None:
        """Apply everything that has been backed up."""
        if self._backups is None:
            self._backups = await self._lane.run(self._open)
        for block in await self._lane.run(partial(self._blocks, self._backups)):
            entries, samples = await self._lane.run(partial(self._backups.read, block))
            await self._log([entry for entry in entries if entry.index > self._replica.machine.epoch.index])
            self._compare(samples)
            self._time_ns = block.time_ns

    def _compare(self, samples: list[Sample]) -> None:
        """Compare the books with those of the other cluster, a part for each second."""
        own = dict(self._replica.machine.samples)
        if wrong := [index for index, digest in samples if own.get(index, digest) != digest]:
            raise WrongBooksError(
                f"after log entry {wrong[0]:,} these books are not those of the cluster that they follow. Run `raftpay "
                "check --deep` on both, and restore this standby anew"
            )

    def _blocks(self, backups: Backups) -> list[Block]:
        """Those that continue the books, or the last one if none does: it says how old they are."""
        epoch = self._replica.machine.epoch
        if epoch.origin is None:
            raise StorageError("these books began empty, and follow no other: a standby begins with `raftpay restore`")
        later = backups.blocks(self._cluster_id, epoch.origin_id, after=epoch.index)
        found = continuing(later, epoch.index)
        # Listing all of them takes long. Once this cluster is the heir, nothing may be left out.
        if not found and (later or self._claimed_s is not None or not self._time_ns):
            # Two nodes may have shipped different blocks: an earlier one may reach far enough.
            blocks = backups.blocks(self._cluster_id, epoch.origin_id)
            found = continuing(blocks, epoch.index) or blocks[-1:]
            if found and found[0].first > epoch.index + 1:
                advice = "Restore this standby anew" if self._claimed_s is None else _NO_OTHER_HEIR
                raise _GapError(f"log entry {epoch.index + 1:,} is in no backup, but later ones are. {advice}")
        return found

    async def _log(self, entries: list[Entry]) -> None:
        """Returns once they are applied."""
        raft, proposed = self._replica.raft, []
        try:
            for entry in entries:
                self._check_fits(entry)
                proposed.append(raft.propose(encode_followed(entry.index, entry.payload)))
                if len(proposed) % _TURN_ENTRIES == 0:
                    await asyncio.sleep(0)
        finally:
            results = await asyncio.gather(*proposed, return_exceptions=True)
        if lost := next((result for result in results if isinstance(result, Exception)), None):
            raise lost

    def _check_fits(self, entry: Entry) -> None:
        """Raise StorageError if the nodes of this cluster could not take the entry."""
        raft, what = self._replica.raft, f"log entry {entry.index:,} of the cluster that is followed"
        if entry.payload[:1] == REGULAR and not is_known(entry.payload[1:], raft.command_version):
            raise StorageError(f"{what} was written by a newer release: upgrade all nodes of this standby")
        if len(encode_followed(entry.index, entry.payload)) > raft.options.entry_bytes_max:
            raise StorageError(f"{what} is too long: set message_bytes_max as in that cluster's file")
