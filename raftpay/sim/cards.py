"""A card business in some runs: forced debits, holds that are adjusted and captured in parts, refunds, value dates.

history.py checks every answer against the log, and so against the same rules. Here the figures that lookups tell are
added up again from the transfers themselves. Called by workload.py and run.py.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from raftpay.client.paging import items_of
from raftpay.ledger import (
    AccountsQuery,
    HoldsQuery,
    Ledger,
    OperatorAction,
    Transfer,
    TransferQuery,
    TransferRecord,
    ValueQuery,
)
from raftpay.ledger.days import Calendar, date_of
from raftpay.ledger.transfers import ADJUST, FORCED, KEEP_REST, PENDING, POST, REVERSAL, TAKE_REST, VOID
from raftpay.sim.clients import ClientAction, ClientOperation
from raftpay.sim.settings import EPOCH_NS
from raftpay.sim.trace import SimTrace

# Of the runs; and in those, of what payers would do.
CARD_SHARE: Final = 0.25
_CARD_OPERATION_SHARE: Final = 0.5
_TODAY: Final = Calendar().day_of(EPOCH_NS)
_STEPS: Final = (*[POST | KEEP_REST] * 4, *[ADJUST] * 4, POST, POST | FORCED, VOID)


class CardGenerator:
    """Those of one run, drawn by themselves, so that other draws stay what they were."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(f"cards {seed}")
        self.are_used = self.rng.random() < CARD_SHARE
        # Ids that were sent, whatever came of them.
        self._holds: list[str] = []
        self._payments = ["nothing"]

    def draw(self, single: Callable[[], Transfer]) -> ClientOperation | None:
        """One, or None if it is not time for it. single: makes a transfer with a new id."""
        rng = self.rng
        if rng.random() >= _CARD_OPERATION_SHARE:
            return None
        choice, new = rng.random(), single()
        if choice < 0.15 or not self._holds:
            self._holds.append(new.id)
            return ClientOperation([replace(new, flags=PENDING, timeout_s=rng.choice([0, 0, 2, 5]))])
        if choice < 0.6:
            return ClientOperation([self._step(new.id)])
        if choice < 0.7:
            flags, amount = rng.choice([(0, 3), (TAKE_REST, None), (TAKE_REST | FORCED, None)])
            refund = Transfer(new.id, "", "", amount, flags=REVERSAL | flags, target_id=rng.choice(self._payments))
            # Later refunds aim at this refund, and again at its payment, as in a dispute.
            self._payments += [refund.id, refund.target_id]
            return ClientOperation([replace(refund, value_date=rng.choice([None, None, date_of(_TODAY - 1)]))])
        if choice < 0.82:
            self._payments.append(new.id)
            flags, amount = rng.choice([(0, new.amount), (FORCED, 300), (TAKE_REST, None)])
            return ClientOperation(
                [replace(new, flags=flags, amount=amount, value_date=date_of(_TODAY - rng.randrange(5)))]
            )
        return ClientOperation(ask=self._question(new.debit_account))

    def _step(self, id_: str) -> Transfer:
        rng = self.rng
        flags, hold = rng.choice(_STEPS), rng.choice(self._holds[-rng.choice([4, 4, 100]) :])
        step = Transfer(id_, "", "", None, flags=flags, target_id=hold)
        if flags == ADJUST:
            return replace(step, amount=rng.choice([None, rng.randrange(200)]), timeout_s=rng.choice([0, 0, 3]))
        self._payments.append(id_)
        return replace(step, amount=rng.randrange(20) if flags & KEEP_REST else 150 if flags & FORCED else None)

    def _question(self, account: str) -> ClientAction:
        rng = self.rng
        ids = rng.choices(self._holds, k=2) + rng.choices(self._payments, k=2)
        query, limit = HoldsQuery(rng.choice(["", account]), rng.choice([2, 100])), rng.choice([0, 400])
        day = date_of(_TODAY - rng.randrange(2, 5))
        asks: list[ClientAction] = [
            lambda client: client.close_period(day, confirm=day, mid_month=True),
            lambda client: client.lookup_transfers(ids),
            lambda client: client.open_holds(query),
            lambda client: client.period(),
            lambda client: client.related_transfers(ids[0]),
            lambda client: client.value_transfers(ValueQuery(account, day, limit=query.limit)),
            lambda client: client.operate(OperatorAction.FORCE_OVERDRAFT_LIMIT, account, overdraft_limit=limit),
        ]
        return rng.choice(asks)

    def check(self, ledger: Ledger, trace: SimTrace) -> None:
        """ledger: with everything that was committed. Raises ViolationError."""
        made = [one for one in items_of(ledger.query_transfers, TransferQuery(), {}) if not one.is_successor]
        closed = ""
        for one in made:
            closed = max(closed, one.reference.partition(" close_period ")[2])
            if one.value_date and one.value_date.isoformat() <= closed:
                raise trace.violated("a closed period never changes", f"{one} came after {closed} was closed")
        for problem in _problems(ledger, made):
            raise trace.violated("holds and refunds add up", problem)


def _problems(ledger: Ledger, made: list[TransferRecord]) -> Iterator[str]:
    totals, captured, refunded = dict[str, int](), Counter[str](), Counter[str]()
    for one in made:
        if one.flags & (PENDING | ADJUST):
            totals[one.hold_id] = one.hold_total if one.flags & ADJUST else one.amount
        elif one.flags & POST:
            captured[one.hold_id] += one.amount
            if captured[one.hold_id] > totals[one.hold_id] and not one.flags & FORCED:
                yield f"{one} captures more than the total of {totals[one.hold_id]}"
    days = {one.id: one.value_date or date_of(Calendar().day_of(one.timestamp)) for one in made}
    for one in reversed(made):
        if one.flags & REVERSAL:
            refunded[one.target_id] += one.amount - refunded[one.id]
            if days[one.id] < days[one.target_id]:
                yield f"{one} counts on a day before its target, which counts on {days[one.target_id]}"
    for one in filter(None, ledger.lookup_transfers([one.id for one in made])):
        remaining = totals[one.id] - captured[one.id] if one.pending_status == "pending" else 0
        due = [captured[one.id], remaining, refunded[one.id]]
        if [one.captured or 0, one.remaining or 0, one.refunded or 0] != due or refunded[one.id] > one.amount:
            yield f"{one} has captured, remaining and refunded {due} by its transfers"
    reserved = Counter[str]()
    for hold in items_of(ledger.open_holds, HoldsQuery(), {}):
        reserved[hold.debit_account] += hold.remaining or 0
    for account in items_of(ledger.list_accounts, AccountsQuery(), {}):
        if account.debits_pending != reserved[account.id]:
            yield f"the open holds of {account} reserve {reserved[account.id]}"
