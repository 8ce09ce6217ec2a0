"""Finds the run that paid a copy of a file without ids, at any age and however the rows of either were judged.

A `FileFingerprint` covers the payments that were read from a file with no malformed line. Two other records of a run
cover the rest:

| record | since | finds a copy |
| --- | --- | --- |
| the digest of its rows | 0.10.0 | with the same cells, whichever rows are payments, totals or malformed |
| the digest of its `Sketch` | 0.4.0 | with the same payments, if some disputed rows are read the other way |

Both are found by a search by reference, which waits while a node still fetches its history. At such a time, the file's
`MinHashes` are looked up instead, and the search is made only for a sketch that the ledger is known to have.

A file with skipped or refused lines often comes back corrected, and weeks later. So until such a file is settled, an
edited copy of it is found too.

This module only finds the runs. overlap.py then compares the two files line by line, and the user is asked.
"""

import asyncio
from array import array
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import chain, combinations, compress, islice
from typing import Final, cast

from raftpay.client import AsyncClient
from raftpay.ledger import Transfer, TransferRecord
from raftpay.payment_files.fingerprints import RowsFingerprint, Sketch, normal_reference
from raftpay.payment_files.formats.source import LineSource
from raftpay.payment_files.forms import Form
from raftpay.payment_files.ids import digest
from raftpay.payment_files.recent_files import RecentFile, RecentFiles
from raftpay.payment_files.register import FileRegister, FileRun
from raftpay.payment_files.spool import CheckedBatches
from raftpay.payment_files.takeovers import Takeovers

# Up to this many disputed rows are tried in every combination. More are tried in groups of rows that look alike.
_SINGLE_ROWS_MAX: Final = 6
_READINGS_MAX: Final = 2**_SINGLE_ROWS_MAX
# Of the runs with a fitting sketch, this many are compared with the file, newest first.
_COMPARED_RUNS_MAX: Final = 20


class CopySearch:
    """Searches the register for a copy of the table `source`. `form` parses its lines, for comparison only.

    `marks` are the table's `MinHashes`, and the digest of its rows.
    """

    def __init__(
        self, source: LineSource, form: Form, marks: Iterable[str], client: AsyncClient, register: FileRegister
    ) -> None:
        self._source = source
        self._form = form
        self._marks = marks
        self._register = register
        self._files = RecentFiles(client, register, deadline_s=source.options.patience_s)

    async def find(self, own: FileRun, rows: RowsFingerprint, checked: CheckedBatches | None) -> FileRun | None:
        """Return the newest run of another file with the same lines, or None.

        `own` is the run that would pay this file. `checked` has its lines, unless a malformed one has stopped it.
        """
        has_all_history = await self._register.has_all_history()
        if has_all_history and (same := _comparable(await self._register.runs_with_note("rows", rows.digest), own)):
            return same[0]
        similar = await self._runs_with_fitting_sketch(checked, has_all_history=has_all_history)
        similar = _comparable(similar, own)
        # A file that was too short for these lines and a header is no copy, such as last month's with a line less.
        similar = [run for run in similar if run.lines > rows.row_count - self._source.skipped_count]
        for run in similar[:_COMPARED_RUNS_MAX]:
            if await self._paid_details(run) <= self._own_details:
                return run
        return None

    async def _runs_with_fitting_sketch(
        self, checked: CheckedBatches | None, *, has_all_history: bool
    ) -> list[FileRun]:
        """Return the runs whose sketch is that of some reading of this file, newest first."""
        if checked is None or self._source.disputed:
            with_all, with_fewer = await self._possible_sketches()
        else:
            with_all, with_fewer = [digest(checked.sketch.encode())], []
        is_whole = checked is not None and not checked.malformed
        if is_whole and not has_all_history and await self._register.runs_with_marks(self._marks):
            # The first is the sketch of the file as it is read now. Wages may have had that one every month.
            del with_all[0]
        similar = await self._register.runs_with_sketch(with_all)
        for run in await self._register.runs_with_sketch(with_fewer):
            if not await self._register.has_left_out_only_totals(run):
                similar.append(run)
        return sorted(similar, key=lambda run: -run.begun_at)

    async def find_unsettled(self, own: FileRun, sketch: Sketch) -> list[RecentFile]:
        """Return the unsettled files of which this one may be a corrected copy, and the file that its name once copied.

        Half of the shorter file must agree, even in the references. Otherwise one unpaid line in January would stop the
        wages of February and March.
        """
        if await self._register.has_all_history():
            runs = await Takeovers(self._register).unsettled_runs(sketch)
        else:
            # These stand in for the searches that `find` then omits, so old and corrected files count too.
            runs = [run for run in await self._register.runs_with_marks(self._marks) if not run.done_at]
        files = []
        for run in _comparable(await self._register.runs_copied_by_name() + runs, own):
            theirs = await self._files.sketch_of(run)
            if not sketch.repeats(theirs):
                continue
            # The ledger has no details of a file that has paid nothing, so only the user can tell it from this one.
            paid = await self._paid_details(run)
            if not paid or paid & self._own_details:
                files.append(RecentFile(run, theirs))
        return files

    @cached_property
    def _own_details(self) -> set[int]:
        batches = self._source.widest_reading().batches(self._form)
        return {_details(cast("Transfer", payment)) for batch in batches for payment in batch.events}

    async def _possible_sketches(self) -> tuple[list[str], list[str]]:
        """Return the digest of the file's sketch for each way in which a release may have read its disputed rows.

        The first list has the readings with all of today's payments, beginning with today's. The second has the others.
        """
        widest = Sketch()
        lines = array("Q")
        for batch in self._source.widest_reading().batches(self._form):
            widest.add(cast("list[Transfer]", batch.events))
            lines.extend(batch.lines)
            # Yield to the event loop, so that a long file does not delay Ctrl-C.
            await asyncio.sleep(0)
        groups = [sendable for group in self._source.disputed if (sendable := set(group).intersection(lines))]
        today = set(self._source.left_out)
        by_rule = today.difference(self._source.suspects)
        others = (by_rule ^ reversed_lines for reversed_lines in islice(_choices(groups), _READINGS_MAX))
        with_all = list[str]()
        with_fewer = list[str]()
        for left_out in chain([today], (reading for reading in others if reading != today)):
            kept = bytes(line not in left_out for line in lines)
            sketch = Sketch(array("I", compress(widest.keys, kept)), array("H", compress(widest.tags, kept)))
            digests = with_all if left_out <= today else with_fewer
            digests.append(digest(sketch.encode()))
            await asyncio.sleep(0)
        return with_all, with_fewer

    async def _paid_details(self, run: FileRun) -> set[int]:
        """Return the `_details` of the payments that the run's file had made by then."""
        versions = await self._files.versions(run)
        # Without `listed`, a run has only its own ids, and not those of other files that paid some of its lines.
        own = [replace(version, listed="") for version in versions if version.number <= run.number]
        return {_details(payment) async for payments in self._files.payments(own) for payment in payments}


def _comparable(runs: Iterable[FileRun], own: FileRun) -> list[FileRun]:
    """Return the runs of other files without ids. With --run the payments are new, except to runs of that name."""
    others = [run for run in runs if run.family != own.family]
    without_ids = [run for run in others if not run.has_ids]
    if not own.name:
        return without_ids
    return [run for run in without_ids if run.is_named(own.name)]


def _choices(groups: list[set[int]]) -> Iterator[set[int]]:
    """Yield sets of the line numbers in `groups`, beginning with the empty set and with the smallest choices."""
    if sum(map(len, groups)) <= _SINGLE_ROWS_MAX:
        groups = [{line} for line in chain(*groups)]
    for size in range(len(groups) + 1):
        for chosen in combinations(groups, size):
            yield set(chain(*chosen))


def _details(payment: Transfer | TransferRecord) -> int:
    """Hash what a sketch omits or abridges. Next month's file may differ only in that."""
    metadata = frozenset((payment.metadata or {}).items())
    return hash((payment.currency, payment.code, payment.flags, normal_reference(payment.reference), metadata))
