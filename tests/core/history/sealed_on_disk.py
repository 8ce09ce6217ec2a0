"""Keeps a ledger's past in sealed files, and compares its statements with the model's."""

from collections.abc import Callable
from itertools import pairwise
from operator import attrgetter
from random import Random

from raftpay.client.statement import Period, Statement
from raftpay.core.history.archive import Archive
from raftpay.core.history.queries import SealedFiles
from raftpay.core.ledger.sealed_history import SegmentRows
from raftpay.core.ledger.slices import run_slices
from raftpay.model import TIME_MAX, ActivityQuery
from raftpay_lab.sim.world.disk import SimDisk
from tests.core.history.histories import PLAIN, run
from tests.core.ledger.model_state import ModelState
from tests.core.ledger.random_commands import PENDING, VOID
from tests.core.ledger.side_by_side import SideBySide


class OnDisk(SealedFiles):
    """Sealed files with the door through which the ledger's segments come in."""

    def __init__(self) -> None:
        archive = Archive.open(SimDisk(), "pay-1", PLAIN)
        super().__init__(archive)
        self.seal: Callable[[SegmentRows], None] = lambda rows: run(archive.seal(rows))


def check_statements(pair: SideBySide, dice: Random) -> None:
    """For each account and a random period, compare with the model's posted transfers and its balances at the ends."""
    model: ModelState = pair.model.state
    times = [0, TIME_MAX, *(record.timestamp + i for _, record in model.history for i in (0, 1))]
    for name, account in model.accounts.items():
        first, last = sorted((dice.choice(times), dice.choice(times)))
        record = pair.real.ledger.lookup_accounts([name])[0]
        assert record is not None
        found = Statement(pair.real.ledger, record, Period(first, last))
        lines = [line for page in found.pages() for line in page]

        moved = [t for t in model.transfers.values() if name in (t.debit_account, t.credit_account)]
        moved = [t for t in moved if first <= t.timestamp <= last and t.amount and not t.flags & (PENDING | VOID)]
        assert [line.transfer.id for line in lines] == [t.id for t in moved], (name, first, last)
        assert found.difference() == (0, 0)
        closing = model.balance_at(name, last)
        assert closing is None or found.closing == closing
        opening = model.balance_at(name, first - 1) if first else None
        before = 0 if opening is None else opening.credits_posted - opening.debits_posted
        steps = [-t.amount if t.debit_account == name else t.amount for t in moved]
        assert [line.balance for line in lines] == [before + sum(steps[: i + 1]) for i in range(len(steps))]
        assert account.id == name
        check_activity(pair, name)


def check_activity(pair: SideBySide, name: str) -> None:
    """Compare each line's balances with the model's after that transfer, and after any continuation that it has."""
    history = [record for account, record in pair.model.state.history if account == name]
    after = {record.transfer_id: record for record in history}
    after |= {record.transfer_id: rest for record, rest in pairwise(history) if " " in rest.transfer_id}
    balances_of = attrgetter("debits_pending", "debits_posted", "credits_pending", "credits_posted")
    for line in run_slices(pair.real.ledger.queries.account_activity(ActivityQuery(name))).items:
        assert balances_of(line) == balances_of(after[line.transfer.id]), line
