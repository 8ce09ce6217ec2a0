"""Loads from the register the files that were paid in the last few days, and looks up the payments of a file.

overlap.py compares a file without ids with these files. The *register* is the ledger's records about payment files. A
*run* is its record of paying one version of a file, and a run's *sketch* has short checksums of each payment. A *turn*
is a record with the day's next number, which each file without ids writes as it begins. Only one file gets each number,
so two files cannot begin unaware of each other.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from raftpay.client import AsyncClient
from raftpay.ledger import AccountQuery, TransferRecord
from raftpay.payment_files.fingerprints import Sketch
from raftpay.payment_files.ids import digest
from raftpay.payment_files.register import (
    DAY_NS,
    FILES,
    ITEMS_PER_REQUEST,
    RECENT_DAYS,
    FileRegister,
    FileRun,
    before_payments,
    is_payment,
    run_of,
)
from raftpay.payment_files.submitter import PaymentSubmitter, hold_status, id_probe

# These match the ids of the register's records, which register.py lists. The groups of _RECORD are the kind of record,
# the file's history, the run's number, and ":sketch" if the record names the run's sketch. Those of _TURN are the day
# and the turn's number, and that of _SKETCH_PIECE is the sketch's digest.
_RECORD: Final = re.compile(r"(run|through|done|file):([0-9a-f]{32}):([0-9]+)(?:(:sketch)|:copy:[0-9]+)?").fullmatch
_TURN: Final = re.compile(r"like:([0-9]+):0{16}([0-9]{8})").fullmatch
_SKETCH_PIECE: Final = re.compile(r"ids:(.{32}):sketch:").match


class RecentFile(NamedTuple):
    """A payments file that `raftpay pay` began or finished in the last few days."""

    # The ledger's record of paying the file's latest version. It may lack the progress made since the start.
    run: FileRun
    # Checksums of the file's lines. If an older release recorded none, they cover only the lines that were paid.
    sketch: Sketch


async def lookup_payments(client: AsyncClient, ids: Sequence[str], deadline_s: float) -> list[TransferRecord | None]:
    """Return the payment made under each id, or None. For a refused id, return the payment made by its retry."""
    with before_payments():
        records = list(await client.lookup_transfers(ids))
        places = [place for place, record in enumerate(records) if _may_be_retried(record)]
        if places:
            # This pays nothing: a probe has no amount, so the ledger only says whether its id is used. The submitter
            # follows each refused id to that of its retry, and returns the id that the line has in the ledger.
            _, current_ids = await PaymentSubmitter(client).pay(
                [id_probe(ids[place]) for place in places], deadline_s=deadline_s
            )
            for place, record in zip(places, await client.lookup_transfers(current_ids), strict=True):
                records[place] = record
    return [record if is_payment(record) else None for record in records]


def _may_be_retried(record: TransferRecord | None) -> bool:
    """Return whether --retry-refused may have paid the line under another id. A refused id has no record."""
    return record is None or hold_status(record) == "expired"


def _is_standing(record: TransferRecord) -> bool:
    """Return whether the payment still counts, which an expired or voided hold does not."""
    return hold_status(record) not in ("expired", "voided")


class RecentFiles:
    """Loads from the ledger the files that were paid in the last few days, with the checksums of their payments.

    If the ledger time `since` lies before those days, the files are loaded from that time on. 0 means no such time.
    """

    def __init__(self, client: AsyncClient, register: FileRegister, *, deadline_s: float, since: int = 0) -> None:
        self.client = client
        self.register = register
        self.deadline_s = deadline_s
        # The files are keyed by `FileRun.family`, which all versions of a file share.
        self.files: dict[tuple[str, int], RecentFile] = {}
        self._today = register.today
        # The ledger time at which the first of the RECENT_DAYS days began.
        self.first_ns = (self._today - RECENT_DAYS + 1) * DAY_NS
        # All files that began from this ledger time on are loaded.
        self.loaded_from_ns = min(self.first_ns, since or self.first_ns)
        self._unread_from = self.loaded_from_ns
        # The highest turn number of each day. Every file without ids takes the next number when its payment begins.
        self._turns = defaultdict[int, int](int)

    @property
    def turn(self) -> list[tuple[str, str]]:
        """The (id, text) records with the next turn numbers, to be written when this file's payment begins.

        If another file has begun since `read`, it has taken these ids, and `FileRegister.begin` fails. There is a
        record for yesterday as well as for today, in case the other command started before midnight.
        """
        return [(f"like:{day}:{self._turns[day] + 1:024}", "") for day in (self._today - 1, self._today)]

    async def read(self) -> None:
        """Load the runs that were recorded in the ledger since the last call."""
        runs, pieces = await self._read_records()
        # Later versions come first, so that only the latest sketch of each file is decoded.
        for run in sorted(runs, key=lambda run: -run.number):
            known = self.files.get(run.family)
            if known is None or known.run.number < run.number:
                text = "".join(pieces.get(run.sketch, ()))
                # The pieces are missing if the sketch was stored before the records just read, or if there is none.
                sketch = Sketch.decode(text) if digest(text) == run.sketch else await self.sketch_of(run)
                self.files[run.family] = RecentFile(run, sketch)

    async def _read_records(self) -> tuple[list[FileRun], dict[str, list[str]]]:
        """Read the records about files that were written to the ledger since the last call.

        Return the runs that began, ended or were copied, and the pieces of each new sketch's text by its digest.
        """
        # The next three are keyed by a run's history and number.
        # A *history* is the digest of a file's first version, and its runs are numbered from 1.
        begun = dict[tuple[str, int], FileRun]()
        ended_or_copied = set[tuple[str, int]]()
        sketch_digests = dict[tuple[str, int], str]()
        pieces = defaultdict[str, list[str]](list)
        query = AccountQuery(FILES, time_from=self._unread_from, direction="debit", limit=ITEMS_PER_REQUEST)
        with before_payments():
            async for record in self.client.iter_account_transfers(query):
                self._unread_from = record.timestamp + 1
                if piece := _SKETCH_PIECE(record.id):
                    pieces[piece[1]].append(record.reference)
                elif turn := _TURN(record.id):
                    day, number = map(int, turn.groups())
                    self._turns[day] = max(self._turns[day], number)
                elif match := _RECORD(record.id):
                    kind, history, run_number, is_sketch = match.groups()
                    run_key = history, int(run_number)
                    if is_sketch:
                        sketch_digests[run_key] = record.reference
                    elif kind == "run":
                        begun[run_key] = run_of(*run_key, record)
                    else:
                        ended_or_copied.add(run_key)
        runs = [replace(run, sketch=sketch_digests.get(run_key, "")) for run_key, run in begun.items()]
        # These runs began before the records just read, so they have to be looked up.
        for history, number in sorted(ended_or_copied - begun.keys()):
            runs += (await self.register.runs_of(history))[number - 1 : number]
        return runs, pieces

    async def sketch_of(self, run: FileRun) -> Sketch:
        """Return the checksums of a run's payments. Older releases stored none, so they are then computed by lookups.

        Checksums computed that way are stored in the ledger if the run's file is fully paid.
        """
        if sketch := await self.register.sketch(run):
            return sketch
        sketch = Sketch()
        versions = await self.versions(run)
        async for payments in self.payments(versions):
            sketch.add(payments)
        if versions[-1].done_at:
            await self.register.record([await self.register.record_sketch(versions[-1], sketch)])
        return sketch

    async def versions(self, run: FileRun) -> list[FileRun]:
        """Return the runs of all versions of this run's file, oldest first, freshly read from the ledger."""
        # A history can also have runs that pay something else, such as wages.csv filled with next month's wages under a
        # new --run name. The versions of the same payments share their `base`, the number of the first one's run.
        history = await self.register.runs_of(run.history)
        versions = [other for other in history if other.base == run.base]
        return versions or [run]

    async def payments(self, versions: Sequence[FileRun]) -> AsyncIterator[list[TransferRecord]]:
        """Yield, in batches, the payments that these runs have made. Expired and voided holds are left out."""
        for run in versions:
            async for ids in self.register.ids(run):
                records = await lookup_payments(self.client, ids, self.deadline_s)
                yield list(filter(_is_standing, filter(None, records)))
