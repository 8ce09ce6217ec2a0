"""The simulator's payers use the real client library, and it is noticed when they are told what is not true."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import closing, nullcontext

import pytest

from raftpay import CreateTransferResult, NotCommitted, Page, Transaction, TransactionOutcome, Transfer
from raftpay.client import Outcomes
from raftpay.client.in_doubt import InDoubtIds
from raftpay.client.outcomes import TRANSFER_RESULTS
from raftpay.core.ledger.ledger import Ledger
from raftpay.model import Account, Command, CreateAccounts, CreateTransfers
from raftpay.model.protocol import OPERATIONS
from raftpay_lab.sim.checks.client_history import ClientHistory
from raftpay_lab.sim.scenarios.request_generators import QueryGenerator
from raftpay_lab.sim.simulation import SimPlan, Simulation
from raftpay_lab.sim.trace import SimTrace, ViolationError
from tests.lab.sim.runs import first_failure

PAYMENT = Transfer("t1", "a", "b", 100)


def results(*numbers: CreateTransferResult) -> Outcomes[CreateTransferResult]:
    return Outcomes(TRANSFER_RESULTS, [(1, bytes(numbers))])


def test_a_client_that_forgets_what_may_have_happened_is_found(simulator, monkeypatch: pytest.MonkeyPatch) -> None:
    """Told "it may have happened", then "it did not"; and paid later."""
    monkeypatch.setattr(InDoubtIds, "has_any", lambda in_doubt, ids: False)

    outcome = first_failure(range(12), SimPlan(0, kinds=("partition", "exile")))

    assert outcome.violation == "what the payer was told last is true"
    assert "NotCommitted" in outcome.what


def test_a_payment_that_was_acknowledged_and_is_not_in_the_ledger_is_found() -> None:
    client_history = ClientHistory(SimTrace(lambda: 0.0))
    client_history.by_results([PAYMENT], results(CreateTransferResult.CREATED))

    with pytest.raises(ViolationError, match="what the payer was told last is true"):
        client_history.check(Ledger(), lost=())


def test_what_did_not_happen_and_is_in_no_ledger_is_true() -> None:
    client_history = ClientHistory(SimTrace(lambda: 0.0))
    client_history.by_error([PAYMENT], NotCommitted("as tried"))

    client_history.check(Ledger(), lost=())


@pytest.mark.parametrize(
    ("has_lost_writes", "is_repeated"), [(False, False), (False, True), (True, False), (True, True)]
)
def test_a_refused_payment_may_be_in_the_ledger_only_if_it_was_repeated_and_a_successor_lost_something(
    has_lost_writes: bool, is_repeated: bool
) -> None:
    ledger, client_history = Ledger(), ClientHistory(SimTrace(lambda: 0.0))
    ledger.apply(Command(1, [CreateAccounts([Account("a", "EUR"), Account("b", "EUR")]), CreateTransfers([PAYMENT])]))
    client_history.by_results([PAYMENT], results(CreateTransferResult.EXCEEDS_CREDITS))
    client_history.note_repeat([PAYMENT] * is_repeated)
    client_history.has_lost_writes = has_lost_writes

    with nullcontext() if has_lost_writes and is_repeated else pytest.raises(ViolationError, match="told last is true"):
        client_history.check(ledger, lost=())


def test_payers_send_every_kind_of_query() -> None:
    """Each is then asked again of a ledger that the log gives, and the answers are compared."""
    asked = set()

    class Recorder:
        def __getattr__(self, name: str) -> Callable[..., Coroutine[None, None, object]]:
            async def answer(*_: object, **__: object) -> object:
                asked.add(name)
                return [None] if name == "lookup_transfers" else Page([])

            return answer

    queries = QueryGenerator(random.Random(1), ["a1", "a2"], ClientHistory(SimTrace(lambda: 0.0)))
    for _ in range(300):
        asyncio.run(queries.draw()(Recorder()))

    # Admins ask for the first three. The rest comes from raftpay_lab/sim/checks/observers.py and request_generators.py.
    assert asked | {
        "list_access",
        "audit_subjects",
        "losses",
        *("open_holds", "balances", "period", "related_transfers", "value_transfers", "lookup_freezes"),
        "units",
        "account_activity",  # It reads the rows of `account_balances`, and the states of `lookup_transfers`.
        "balance_with_currency",  # Only gateways send it, and its balances are those of `balance_at`.
        "clock",  # Its answer does not follow from the log, so the history cannot check it.
        "lineage",  # Nor does this one, which tells of recoveries.
        "changes",
        "packed_changes",
        "lookup_transactions",
        "lookup_refusals",
    } == {name for name, operation in OPERATIONS.items() if operation.reads_ledger}


def test_an_event_that_a_reader_is_not_given_is_found(simulator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftpay_lab.sim.scenarios.request_generators.APPLICATION_SHARE", 1.0)
    monkeypatch.setattr("raftpay.core.ledger.query.changes._Page._transaction", lambda *_: None)

    assert first_failure(range(3), SimPlan(0, kinds=())).violation == "the events are those of the log"


def test_a_hold_that_forgets_its_captures_is_found(simulator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftpay_lab.sim.scenarios.request_generators.CARD_SHARE", 1.0)
    monkeypatch.setattr("raftpay.core.ledger.query.transfer_status.captured_before", lambda _: 0)

    assert first_failure(range(3), SimPlan(0, kinds=())).violation == "holds and refunds add up"


def test_a_retry_that_is_told_other_balances_is_found() -> None:
    client_history, sale = ClientHistory(SimTrace(lambda: 0.0)), Transaction("sale", [PAYMENT])
    client_history.by_outcome(sale, TransactionOutcome(CreateTransferResult.CREATED, 1))

    with pytest.raises(ViolationError, match="a retry gets the same answer"):
        client_history.by_outcome(sale, TransactionOutcome(CreateTransferResult.EXISTS, 1, balances={"a": None}))


def test_an_answer_may_be_older_than_the_entries_applied_between_its_slices(simulator, monkeypatch) -> None:
    monkeypatch.setattr("raftpay_lab.sim.scenarios.request_generators.CARD_SHARE", 1.0)
    # Every step of a query now ends a slice, and is followed by a pause in which payments go on.
    monkeypatch.setattr("raftpay.server.load.payment_priority.PaymentPriority.slice_s", -1.0)
    monkeypatch.setattr("raftpay.server.load.query_scheduler.SLICE_S", -1.0)
    simulation = Simulation(SimPlan(0, kinds=()))

    with closing(simulation):
        simulation.run()

    statements = [query for query in simulation.history.queries if query.operation.name == "value_transfers"]
    assert any(query.since is not None and query.since < query.time for query in statements)
