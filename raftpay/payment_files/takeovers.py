"""Records which file has taken over the unpaid lines of which run, and finds the runs that may come back corrected.

A *taker* is a file that has taken over. For example, the ledger refuses a line of june.csv, and bill.csv pays it.
bill.csv then spends the unpaid ids of june.csv (overlap.py), and a later copy of june.csv must be compared with both.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.ids import digest
from raftpay.payment_files.register import (
    DAY_NS,
    HOUR_NS,
    REFUSED,
    UNSETTLED_DAYS,
    FileRegister,
    FileRun,
    RunHit,
    sketch_piece_id,
)

# The text and the form of the id of a takeover's record. A search by reference finds the text.
_TAKEOVER: Final = "takeover of a file"
_TAKEOVER_ID: Final = "file:{}:by:.+"


class _Taker(NamedTuple):
    # The file's runs since the takeover, oldest first. There are none if it was stopped before it began.
    versions: list[FileRun]
    # Whether the file has at least half of the other run's lines, and so counts as a corrected copy.
    is_copy: bool

    @property
    def ended_at(self) -> int:
        """The last ledger time at which the file had every line answered, or 0."""
        return max((run.through_at for run in self.versions), default=0)


class Takeovers:
    """Reads and writes the register's records of takeovers."""

    def __init__(self, register: FileRegister) -> None:
        self._register = register

    async def record(self, run: FileRun, taker: FileRun, *, is_copy: bool) -> None:
        """Record that the run `taker`, which has not begun yet, takes over the unpaid lines of `run`."""
        # A run that an earlier release had settled is settled again when this taker has ended.
        is_copy |= run.replaced_at > 0 and not await self._search_takeovers(run)
        text = f"{taker.history} {taker.number} {is_copy:d}"
        key = digest(text)[:12]
        notes = [(f"file:{key}:successor", text), (f"file:{run.prefix}:by:{key}", _TAKEOVER)]
        await self._register.record([(run.replaced_record_id, ""), *notes])

    async def unsettled_runs(self, sketch: Sketch) -> list[FileRun]:
        """Return the runs that may come back corrected and may share payments with `sketch`.

        A run counts for UNSETTLED_DAYS if it has skipped or refused lines, or if its latest taker was stopped. It is
        settled when a corrected copy has run to its end.
        """
        since = max(self._register.now_ns - UNSETTLED_DAYS * DAY_NS, 0)
        refusals = await self._register.search("through:{}", REFUSED, time_from=since)
        takeovers = await self._register.search(_TAKEOVER_ID, _TAKEOVER, time_from=since)
        refused = {hit.history for hit in refusals}
        taken_over = {hit.prefix for hit in takeovers}
        unsettled = []
        for run in await self._latest_runs_sharing([*refusals, *takeovers], sketch):
            if run.done_at:
                continue
            takers = await self._recorded_takers(run)
            if _is_settled(run, takers):
                continue
            has_refused = run.history in refused and max(run.begun_at, run.through_at) > since
            has_stopped_taker = run.prefix in taken_over and _is_latest_stopped(takers)
            if has_refused or has_stopped_taker:
                unsettled.append(run)
        return unsettled

    async def all_takers(self, runs: Sequence[FileRun]) -> list[FileRun]:
        """Return the runs of the files that have taken over from one of `runs`, or from such a file."""
        # This list grows while it is walked.
        chain = list(runs)
        for earlier in chain:
            for versions in await self._versions_of_takers(earlier):
                known = {run.prefix for run in chain}
                chain += [run for run in versions if run.prefix not in known]
        return chain[len(runs) :]

    async def _versions_of_takers(self, run: FileRun) -> list[list[FileRun]]:
        if takers := await self._recorded_takers(run):
            return [taker.versions for taker in takers]
        if not run.replaced_at:
            return []
        # Releases up to 0.10.0 recorded only the time of a takeover. The taker is the file that began next.
        return [await self._register.first_run_after(run.replaced_at, within_ns=HOUR_NS)]

    async def _recorded_takers(self, run: FileRun) -> list[_Taker]:
        """Return the files that have taken over from the run, newest first."""
        keys = [hit.record_id.rpartition(":")[2] for hit in await self._search_takeovers(run)]
        records = await self._register.lookup([f"file:{key}:successor" for key in keys])
        takers = []
        for record in filter(None, records):
            history, number, is_copy = record.reference.split(" ")
            takers.append(_Taker(await self._register.versions_from(history, int(number)), is_copy == "1"))
        return takers

    async def _search_takeovers(self, run: FileRun) -> list[RunHit]:
        """Search for the records of the run's takeovers. That needs the history since the first takeover."""
        if not run.replaced_at:
            return []
        hits = await self._register.search(_TAKEOVER_ID, _TAKEOVER, time_from=run.replaced_at)
        return [hit for hit in hits if hit.prefix == run.prefix]

    async def _latest_runs_sharing(self, hits: Sequence[RunHit], sketch: Sketch) -> list[FileRun]:
        """Return the latest run of each file in the histories of the hits that share a first payment with `sketch`.

        Only the start of each hit's sketch is read, because whole sketches may be large.
        """
        notes = await self._register.lookup([f"file:{hit.prefix}:sketch" for hit in hits])
        sketched = [(hit.history, note.reference) for hit, note in zip(hits, notes, strict=True) if note]
        pieces = await self._register.lookup([sketch_piece_id(name, 1) for _, name in sketched])
        starts = [Sketch.decode_start(piece.reference if piece else "") for piece in pieces]
        shared = sketch.shared_with(starts)
        histories = {
            history for (history, _), start in zip(sketched, starts, strict=True) if shared.intersection(start.keys)
        }
        latest = {run.family: run for history in sorted(histories) for run in await self._register.runs_of(history)}
        return list(latest.values())


def _is_settled(run: FileRun, takers: Sequence[_Taker]) -> bool:
    if not takers:
        # Releases up to 0.10.0 recorded no taker, so theirs counts as a corrected copy that has ended.
        return run.replaced_at > 0
    return any(taker.is_copy and taker.ended_at for taker in takers)


def _is_latest_stopped(takers: Sequence[_Taker]) -> bool:
    """Return whether the first of these files has not ended, unless it was taken over and another has ended since."""
    if not takers or takers[0].ended_at:
        return False
    ended_at = max(taker.ended_at for taker in takers)
    return not any(0 < run.replaced_at < ended_at for run in takers[0].versions[-1:])
