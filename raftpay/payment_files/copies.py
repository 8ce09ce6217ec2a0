"""Finds out whether a file without ids is a copy of one that was paid before, at any age. intake.py calls this module.

A *run* is the record of paying one version of a file, in the *register* of files that the ledger holds. Its *sketch*
has short checksums of each payment. A row is *disputed* if one release may pay it and another leave it out as a total,
such as "Total Fuels 60.00". A *reading* is one choice of the disputed rows to leave out.

intake.py itself recognises a copy with exactly the same payments and no malformed line (`FileFingerprint`). This module
finds the other copies, by two more records of a run:

| record | since | finds a copy |
| --- | --- | --- |
| the digest of its rows | 0.10.0 | with the same cells, whichever rows are payments, totals or malformed |
| the digest of its `Sketch` | 0.4.0 | with the same payments, if some disputed rows are read the other way |

Both are found by a search by reference, which waits while a node still fetches the ledger's old transfers. A new file
should not wait for that. So at such a time the digest of the rows is not searched for, and the smallest hashes of the
file's payments (`MinHashes`) are looked up by id instead. A sketch is searched for, at any time, only if a lookup shows
that the ledger has stored it, and only among the transfers since then.

A file with skipped or refused lines often comes back corrected, and weeks later. So an edited copy of such a file is
found too, until the file is *settled*: fully paid, or replaced by a corrected copy that has run to its end.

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

        `own` is the run that would pay this file. `checked` has its lines, or is None if a malformed line has stopped
        the parsing.
        """
        has_all_history = await self._register.has_all_history()
        if has_all_history and (same := _comparable(await self._register.runs_with_note("rows", rows.digest), own)):
            return same[0]
        similar = await self._runs_with_fitting_sketch(checked, has_all_history=has_all_history)
        similar = _comparable(similar, own)
        # A copied file had a line for the header, and one for each of this file's rows other than totals and notes
        # (`skipped_count`). A shorter file is no copy. It may be last month's, with one payment less.
        similar = [run for run in similar if run.lines > rows.row_count - self._source.skipped_count]
        # A sketch omits some fields, so check that each payment of the run agrees with a line of this file in those.
        for run in similar[:_COMPARED_RUNS_MAX]:
            if await self._paid_details(run) <= self._own_details:
                return run
        return None

    async def _runs_with_fitting_sketch(
        self, checked: CheckedBatches | None, *, has_all_history: bool
    ) -> list[FileRun]:
        """Return the runs whose sketch is that of some reading of this file, newest first."""
        if checked is None or self._source.disputed:
            with_all_payments, with_fewer_payments = await self._possible_sketches()
        else:
            with_all_payments, with_fewer_payments = [digest(checked.sketch.encode())], []
        is_well_formed = checked is not None and not checked.malformed
        if is_well_formed and not has_all_history and await self._register.runs_with_marks(self._marks):
            # An earlier file has some of these payments, as with wages that are the same each month. It may have stored
            # this very sketch long ago, and a search from that time on would wait for the old transfers. So leave out
            # the first digest, that of today's reading. If the earlier file is fully paid and has exactly these
            # payments, intake.py recognises it. If it is not fully paid, `find_unsettled` looks it up by min-hashes.
            del with_all_payments[0]
        similar = await self._register.runs_with_sketch(with_all_payments)
        # A run with fewer payments is a copy only if it may have left out a row that is a payment today.
        for run in await self._register.runs_with_sketch(with_fewer_payments):
            if not await self._register.has_left_out_only_totals(run):
                similar.append(run)
        return sorted(similar, key=lambda run: -run.begun_at)

    async def find_unsettled(self, own: FileRun, sketch: Sketch) -> list[RecentFile]:
        """Return the unsettled files of which this one may be a corrected copy.

        One more file is considered, settled or not: if a file of this name was once found to be a copy, its original.

        Half of the shorter file must agree, even in the references. Otherwise one unpaid line in January would stop the
        wages of February and March.
        """
        if await self._register.has_all_history():
            runs = await Takeovers(self._register).unsettled_runs(sketch)
        else:
            # The min-hashes replace the searches, including those that `find` omits. So a file that is not fully paid
            # counts at any age here, and even if a corrected copy has settled it.
            runs = [run for run in await self._register.runs_with_marks(self._marks) if not run.done_at]
        files = []
        for run in _comparable(await self._register.runs_copied_by_name() + runs, own):
            theirs = await self._files.sketch_of(run)
            if not sketch.repeats(theirs):
                continue
            # One payment must also agree in the details that a sketch omits. The ledger has no details of a file that
            # has paid nothing, so only the user can tell such a file from this one.
            paid = await self._paid_details(run)
            if not paid or paid & self._own_details:
                files.append(RecentFile(run, theirs))
        return files

    @cached_property
    def _own_details(self) -> set[int]:
        """The `_details_hash` of every row of this file that can be read as a payment."""
        batches = self._source.widest_reading().batches(self._form)
        return {_details_hash(cast("Transfer", payment)) for batch in batches for payment in batch.events}

    async def _possible_sketches(self) -> tuple[list[str], list[str]]:
        """Return the digest of the file's sketch for each way in which a release may have read its disputed rows.

        The first list has the readings that keep every payment of today's reading, and begins with that reading. The
        second has those that leave out some of these payments.
        """
        # The widest reading takes no row for a total. Every other reading is a subset of its lines.
        widest = Sketch()
        lines = array("Q")
        for batch in self._source.widest_reading().batches(self._form):
            widest.add(cast("list[Transfer]", batch.events))
            lines.extend(batch.lines)
            # Yield to the event loop, so that a long file does not delay Ctrl-C.
            await asyncio.sleep(0)
        groups = [sendable for group in self._source.disputed if (sendable := set(group).intersection(lines))]
        left_out_today = set(self._source.left_out)
        # A *suspect* reads like a payment, but is left out today because it may be a total with a wrong amount. Release
        # 0.10.0 paid such rows. So the other readings begin with one that pays the suspects, and each further one
        # differs from that by toggling some disputed rows between paid and left out.
        left_out_by_rule = left_out_today.difference(self._source.suspects)
        other_readings = (left_out_by_rule ^ toggled for toggled in islice(_row_subsets(groups), _READINGS_MAX))
        with_all_payments = list[str]()
        with_fewer_payments = list[str]()
        for left_out in chain([left_out_today], (reading for reading in other_readings if reading != left_out_today)):
            kept = bytes(line not in left_out for line in lines)
            sketch = Sketch(array("I", compress(widest.keys, kept)), array("H", compress(widest.tags, kept)))
            digests = with_all_payments if left_out <= left_out_today else with_fewer_payments
            digests.append(digest(sketch.encode()))
            await asyncio.sleep(0)
        return with_all_payments, with_fewer_payments

    async def _paid_details(self, run: FileRun) -> set[int]:
        """Return the `_details_hash` of the payments made by this run and its earlier versions."""
        versions = await self._files.versions(run)
        # Without `listed`, a run has only its own ids, and not those of other files that paid some of its lines.
        own = [replace(version, listed="") for version in versions if version.number <= run.number]
        return {_details_hash(payment) async for payments in self._files.payments(own) for payment in payments}


def _comparable(runs: Iterable[FileRun], own: FileRun) -> list[FileRun]:
    """Return the runs of other files without ids. If `own` has a --run name, only the runs of that name count."""
    # The runs of all versions of one file have the same `family`.
    others = [run for run in runs if run.family != own.family]
    without_ids = [run for run in others if not run.has_ids]
    if not own.name:
        return without_ids
    return [run for run in without_ids if run.is_named(own.name)]


def _row_subsets(groups: list[set[int]]) -> Iterator[set[int]]:
    """Yield the unions of some of the `groups` of line numbers: first of none, then of one, of two, and so on.

    If there are only a few lines, each counts as a group of its own.
    """
    if sum(map(len, groups)) <= _SINGLE_ROWS_MAX:
        groups = [{line} for line in chain(*groups)]
    for size in range(len(groups) + 1):
        for chosen in combinations(groups, size):
            yield set(chain(*chosen))


def _details_hash(payment: Transfer | TransferRecord) -> int:
    """Hash the fields that a sketch omits or abridges. Next month's file may differ only in those."""
    metadata = frozenset((payment.metadata or {}).items())
    return hash((payment.currency, payment.code, payment.flags, normal_reference(payment.reference), metadata))
