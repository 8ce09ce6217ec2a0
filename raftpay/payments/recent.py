"""The files of the remembered days, each with its sketch, from the history of the register's account.

Two files that overlap must not begin at once, each unaware of the other. So a run takes the next turn of the day in
the chain that begins it. If another run has taken that turn, it reads what is new and compares again.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from raftpay.client import AsyncClient
from raftpay.ledger import AccountQuery, TransferRecord
from raftpay.payments.ids import digest
from raftpay.payments.register import (
    DAY_NS,
    FILES,
    ITEMS_PER_REQUEST,
    RECENT_DAYS,
    FileRegister,
    FileRun,
    before_payments,
    run_of,
)
from raftpay.payments.sketch import Sketch
from raftpay.payments.teller import PaymentSubmitter, hold_status, id_probe

_RECORD: Final = re.compile(r"(run|through|done|file):([0-9a-f]{32}):([0-9]+)(:sketch)?").fullmatch
_TURN: Final = re.compile(r"like:([0-9]+):0{16}([0-9]{8})").fullmatch


class RecentFile(NamedTuple):
    """run: of its latest version, as it began. sketch: of its lines; if the run recorded none, of what it has paid."""

    run: FileRun
    sketch: Sketch


async def lookup_payments(client: AsyncClient, ids: Sequence[str], deadline_s: float) -> list[TransferRecord | None]:
    """The payment that each id stands for, also if it was refused at first and made by a retry."""
    with before_payments():
        found = list(await client.lookup_transfers(ids))
        places = [place for place, record in enumerate(found) if record is None or hold_status(record) == "expired"]
        if places:
            _, living = await PaymentSubmitter(client).pay(
                [id_probe(ids[place]) for place in places], deadline_s=deadline_s
            )
            for place, record in zip(places, await client.lookup_transfers(living), strict=True):
                found[place] = record
    return [record if record and record.debit_account != FILES else None for record in found]


class RecentFiles:
    """since: also the files from this ledger time on, if it is before the remembered days."""

    def __init__(self, client: AsyncClient, register: FileRegister, *, deadline_s: float, since: int = 0) -> None:
        self.client, self.register, self.deadline_s = client, register, deadline_s
        # By history and base.
        self.files: dict[tuple[str, int], RecentFile] = {}
        self._today = register.today
        first = (self._today - RECENT_DAYS + 1) * DAY_NS
        self._unread_from = min(first, since or first)
        # The last turn that was taken, by day.
        self._turns = defaultdict[int, int](int)

    @property
    def turn(self) -> list[tuple[str, str]]:
        """Notes for `FileRegister.begin`. Yesterday's turn is taken too, for a command that started before midnight."""
        return [(f"like:{day}:{self._turns[day] + 1:024}", "") for day in (self._today - 1, self._today)]

    async def read(self) -> None:
        """Read what was recorded since the last call."""
        runs, parts = await self._read_records()
        for run in sorted(runs, key=lambda run: -run.number):
            known = self.files.get(run.family)
            if known is None or known.run.number < run.number:
                text = "".join(parts.get(run.sketch, ()))
                sketch = Sketch.decode(text) if digest(text) == run.sketch else await self.sketch_of(run)
                self.files[run.family] = RecentFile(run, sketch)

    async def _read_records(self) -> tuple[list[FileRun], dict[str, list[str]]]:
        """The runs that began or ended, and the parts of sketches."""
        begun, ended, sketches = dict[tuple[str, int], FileRun](), set[tuple[str, int]](), dict[tuple[str, int], str]()
        parts = defaultdict[str, list[str]](list)
        query = AccountQuery(FILES, time_from=self._unread_from, direction="debit", limit=ITEMS_PER_REQUEST)
        with before_payments():
            async for record in self.client.iter_account_transfers(query):
                self._unread_from = record.timestamp + 1
                if record.id.startswith("ids:"):
                    if record.id.startswith(":sketch:", 36):
                        parts[record.id[4:36]].append(record.reference)
                elif turn := _TURN(record.id):
                    self._turns[int(turn[1])] = max(self._turns[int(turn[1])], int(turn[2]))
                elif found := _RECORD(record.id):
                    which = found[2], int(found[3])
                    if found[4]:
                        sketches[which] = record.reference
                    elif found[1] == "run":
                        begun[which] = run_of(*which, record)
                    else:
                        ended.add(which)
        runs = [replace(run, sketch=sketches.get(which, "")) for which, run in begun.items()]
        for history, number in sorted(ended - begun.keys()):
            runs += (await self.register.runs_of(history))[number - 1 : number]
        return runs, parts

    async def sketch_of(self, run: FileRun) -> Sketch:
        """A run of an older release has none. It is made from its payments, and kept once no more can come."""
        if sketch := await self.register.sketch(run):
            return sketch
        sketch, versions = Sketch(), await self.versions(run)
        async for payments in self.payments(versions):
            sketch.add(payments)
        if versions[-1].done_at:
            await self.register.record([await self.register.record_sketch(versions[-1], sketch)])
        return sketch

    async def versions(self, run: FileRun) -> list[FileRun]:
        """The runs of all versions of its file, as they are now."""
        return [each for each in await self.register.runs_of(run.history) if each.base == run.base] or [run]

    async def payments(self, versions: Sequence[FileRun]) -> AsyncIterator[list[TransferRecord]]:
        """What they have paid, or still hold."""
        for run in versions:
            async for ids in self.register.ids(run):
                found = await lookup_payments(self.client, ids, self.deadline_s)
                yield [record for record in found if record and hold_status(record) not in ("expired", "voided")]
