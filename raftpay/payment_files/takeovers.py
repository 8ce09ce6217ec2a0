"""Records which file has taken over the unpaid lines of which run, and finds the runs that may come back corrected.

A *taker* is a file that has taken over. For example, the ledger refuses a line of june.csv, and bill.csv pays it.
bill.csv then spends the unpaid ids of june.csv (overlap.py), and a later copy of june.csv must be compared with both.

A *run* is the record of paying one version of a file, in the *register* of files that the ledger holds. A file's runs
are its *history*, and a run's *sketch* has short checksums of its payments. A run has *ended* once every line was
answered. A run with unpaid lines is *settled* once a corrected copy has taken over from it and has ended.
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
        """Record that the run `taker`, which has not begun yet, takes over the unpaid lines of `run`.

        `is_copy` says that the taker has at least half of that run's lines, and so counts as a corrected copy.
        """
        # A takeover by a release up to 0.10.0 has no recorded taker, and counts as settled. Treat this taker as a copy,
        # so that such a run is settled again when the taker has ended.
        is_copy |= run.replaced_at > 0 and not await self._search_takeovers(run)
        text = f"{taker.history} {taker.number} {is_copy:d}"
        key = digest(text)[:12]
        notes = [(f"file:{key}:successor", text), (f"file:{run.prefix}:by:{key}", _TAKEOVER)]
        # Three records are written, each as an id and a text:
        #   file:RUN:replaced    is stored only at the run's first takeover, and its time becomes `run.replaced_at`;
        #   file:KEY:successor   names the taker;
        #   file:RUN:by:KEY      has a fixed text, so that a search finds it and learns KEY from its id.
        await self._register.record([(run.replaced_record_id, ""), *notes])

    async def unsettled_runs(self, sketch: Sketch) -> list[FileRun]:
        """Return the runs that may come back corrected and may share payments with `sketch`.

        A run counts for UNSETTLED_DAYS if it has skipped or refused lines, or if its latest taker was stopped. It no
        longer counts once it is fully paid or settled.
        """
        since = max(self._register.now_ns - UNSETTLED_DAYS * DAY_NS, 0)
        refusals = await self._register.search("through:{}", REFUSED, time_from=since)
        takeovers = await self._register.search(_TAKEOVER_ID, _TAKEOVER, time_from=since)
        refused_histories = {hit.history for hit in refusals}
        taken_over_runs = {hit.prefix for hit in takeovers}
        unsettled = []
        for run in await self._latest_runs_sharing([*refusals, *takeovers], sketch):
            if run.done_at:
                continue
            takers = await self._recorded_takers(run)
            if _is_settled(run, takers):
                continue
            has_refused = run.history in refused_histories and max(run.begun_at, run.through_at) > since
            has_stopped_taker = run.prefix in taken_over_runs and _is_latest_stopped(takers)
            if has_refused or has_stopped_taker:
                unsettled.append(run)
        return unsettled

    async def all_takers(self, runs: Sequence[FileRun]) -> list[FileRun]:
        """Return the runs of the files that have taken over from one of `runs`, or from such a file."""
        # Takers are appended during the loop, which then finds their takers too.
        chain = list(runs)
        for earlier in chain:
            for versions in await self._versions_of_takers(earlier):
                known = {run.prefix for run in chain}
                chain += [run for run in versions if run.prefix not in known]
        return chain[len(runs) :]

    async def _versions_of_takers(self, run: FileRun) -> list[list[FileRun]]:
        """Return one list for each file that has taken over from the run, with that file's runs since the takeover."""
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
        """Search for the records of the run's takeovers.

        The search begins at the time of the first takeover, so the node that answers needs no older history.
        """
        if not run.replaced_at:
            return []
        hits = await self._register.search(_TAKEOVER_ID, _TAKEOVER, time_from=run.replaced_at)
        return [hit for hit in hits if hit.prefix == run.prefix]

    async def _latest_runs_sharing(self, hits: Sequence[RunHit], sketch: Sketch) -> list[FileRun]:
        """Return the latest run of each file in those histories in which a hit may share a payment with `sketch`.

        Whole sketches may be large, so only the first record of each hit's sketch is read. It covers 26 payments.
        """
        notes = await self._register.lookup([f"file:{hit.prefix}:sketch" for hit in hits])
        sketched = [(hit.history, note.reference) for hit, note in zip(hits, notes, strict=True) if note]
        pieces = await self._register.lookup([sketch_piece_id(name, 1) for _, name in sketched])
        starts = [Sketch.decode_start(piece.reference if piece else "") for piece in pieces]
        shared = sketch.shared_with(starts)
        histories = {
            history for (history, _), start in zip(sketched, starts, strict=True) if shared.intersection(start.keys)
        }
        # A history may hold several *families*. Each has the runs of all versions of the same payments.
        latest = {run.family: run for history in sorted(histories) for run in await self._register.runs_of(history)}
        return list(latest.values())


def _is_settled(run: FileRun, takers: Sequence[_Taker]) -> bool:
    if not takers:
        # Releases up to 0.10.0 recorded a takeover but not its taker, which counts as a corrected copy that has ended.
        return run.replaced_at > 0
    return any(taker.is_copy and taker.ended_at for taker in takers)


def _is_latest_stopped(takers: Sequence[_Taker]) -> bool:
    """Return whether the latest taker was stopped before it ended. `takers` are ordered newest first.

    A stopped taker no longer counts if it was itself taken over, and another of the takers has ended since. For
    example, a.csv and then b.csv take over from june.csv, and both are stopped. If a.csv is run again, takes over from
    b.csv and ends, then b.csv no longer counts as stopped.
    """
    if not takers or takers[0].ended_at:
        return False
    ended_at = max(taker.ended_at for taker in takers)
    # The slice has the latest taker's newest run, or is empty if that taker never began.
    return not any(0 < run.replaced_at < ended_at for run in takers[0].versions[-1:])
