"""What the reply to a write tells beyond its results, and to whom."""

import pytest
from msgspec import convert, msgpack

from raftpay.errors import StorageError
from raftpay.model import (
    Access,
    Account,
    AccountFlag,
    CreateAccounts,
    CreateTransactions,
    CreateTransferResult,
    CreateTransfers,
    OperatorAction,
    Receipt,
    Transaction,
    Transfer,
    TransferFlag,
)
from raftpay.server.load.payment_priority import PaymentPriority
from raftpay.server.writes import write_replies
from raftpay.server.writes.requests import check_create_transfers
from tests.harness.tables import case, table
from tests.server.lone_service import ROOT, LoneService

SHOP = Access("shop", "payer", b"1", "shop:")
COVERED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
NO_PAYEE = CreateTransferResult.CREDIT_ACCOUNT_NOT_FOUND


def pay(id_="", payee="ann", **fields):
    return Transfer(id_, "shop:till", payee, 1, **fields)


def order(id_, payee="ann"):
    return Transaction(id_, [pay("", payee)])


@pytest.fixture
def service(node):
    """The ledger has accepted "made" and "done", and has refused "spent" and "failed"."""
    service = LoneService(node)
    node.apply(
        CreateTransfers([pay("made"), pay("spent", "nobody")], "root"),
        CreateTransactions([order("done"), order("failed", "nobody")], "root"),
    )
    return service


@table(
    "request_, for_all, for_shop",
    {
        "a new payment": (("create_transfers", [pay("t")]), [["EUR"]], [["EUR"]]),
        "a hold": (
            ("create_transfers", [pay("t"), pay("h", flags=TransferFlag.PENDING)]),
            [["EUR"], "h"],
            [["EUR"], "h"],
        ),
        "a retry": (("create_transfers", [pay("made")]), ["made"], ["made"]),
        "a conflict": (("create_transfers", [pay("made", "bank")]), [None], [None]),
        "somebody's earlier refusal": (("create_transfers", [pay("spent")]), [NO_PAYEE], [0]),
        "transactions": (("create_transactions", [order("x"), order("done")]), [["EUR"], "done"], [["EUR"], "done"]),
        "accounts": (
            ("create_accounts", [Account("shop:a", "EUR", flags=COVERED), Account("shop:till", "USD", flags=COVERED)]),
            ["shop:a", None],
            ["shop:a", None],
        ),
        "the register of files": (("create_accounts", [Account("raftpay:files", "XXX")]), ["raftpay:files"], [None]),
        "an update": (("update_account", "shop:till", {"k": "v"}), ["shop:till"], ["shop:till"]),
    },
)
@pytest.mark.parametrize("is_limited", [False, True])
def test_a_reply_has_only_the_records_that_its_caller_lacks_and_may_see(
    service, request_, for_all, for_shop, is_limited
):
    caller = service.grant(SHOP) if is_limited else ROOT
    method, *params = request_

    by, _, items = service.ask(f"{method}+echo", *params, by=caller).reply[-1]

    shown = [item["id"] if isinstance(item, dict) else item for item in items]
    assert by == caller.name
    assert shown == (for_shop if is_limited else for_all)


def test_the_records_of_a_controllers_actions(service):
    service.ask("set_day_offset", 60).assert_is("ok")

    (account,) = service.ask("operate+echo", OperatorAction.FREEZE, "ann").reply[-1][-1]
    (lock,) = service.ask("close_period+echo", "2020-01-31").reply[-1][-1]

    assert account["status"] == "frozen"
    assert {"2020-01-31", 60} <= set(lock.values())


def test_a_write_and_its_retry_come_with_the_decimals_of_their_unit(node, service):
    service.ask("set_unit", "EUR", 6).assert_is("invalid: code")
    service.ask("set_unit", "USDC", 6).assert_is("ok")
    node.apply(CreateAccounts([Account(name, "USDC") for name in "ab"]))
    requests = {"transfers": Transfer("t", "a", "b", 1), "transactions": Transaction("x", [Transfer("", "a", "b", 1)])}

    for kind, item in [*requests.items()] * 2:
        assert service.ask(f"create_{kind}+echo", [item]).reply[-1][1] == {"USDC": 6}


@pytest.mark.parametrize("ids", [["new"], ["new", "done"]], ids=["alone", "beside a retry"])
@table(
    "is_limited, accounts",
    {
        "a caller for all accounts": case(is_limited=False, accounts=["shop:till", "ann"]),
        "a limited caller": case(is_limited=True, accounts=["shop:till"]),
    },
)
def test_a_receipt_has_only_the_balances_that_its_caller_may_read(service, ids, is_limited, accounts):
    call = service.ask("create_transactions", list(map(order, ids)), by=service.grant(SHOP) if is_limited else ROOT)

    receipts = convert(call.reply[-1], list[Receipt])

    assert [[balance.account_id for balance in receipt.balances] for receipt in receipts] == [accounts] * len(ids)


@table(
    "request_",
    {"receipts": ("create_transactions", [order("new")]), "records": ("create_transfers+echo", [pay("t")])},
)
def test_a_huge_write_with_details_stops_delaying_the_next_once_it_is_answered(node, service, monkeypatch, request_):
    service.ask("create_transfers", [pay("small")])
    monkeypatch.setattr("raftpay.server.load.payment_priority.HUGE_BYTES", 1)
    connection = service.ask(*request_).connection

    node.run_s(2 * service.priority.delay_s(connection, 2))

    assert service.priority.delay_s(connection, 2) == 0


def test_the_retry_of_a_refused_transaction_learns_the_first_reason(service):
    (receipt,) = service.ask("create_transactions", [order("failed")]).reply[-1]

    assert convert(receipt, Receipt).reason == NO_PAYEE


@pytest.mark.parametrize(
    ("limit", "value", "id_"), [("ROWS_MAX", 0, "t"), ("SIZE_BYTES_MAX", 9, "t"), ("SIZE_BYTES_MAX", 99, "made")]
)
def test_too_many_records_are_left_out(service, monkeypatch, limit, value, id_):
    monkeypatch.setattr(write_replies, limit, value)

    assert len(service.ask("create_transfers+echo", [pay(id_)]).reply) == 2  # Records would be a third part.


def test_a_request_at_both_limits_gets_its_records(service, monkeypatch):
    monkeypatch.setattr(write_replies, "ROWS_MAX", 1)
    monkeypatch.setattr(write_replies, "SIZE_BYTES_MAX", check_create_transfers(msgpack.encode([pay("t")])).size_bytes)

    assert service.ask("create_transfers+echo", [pay("t")]).reply[-1][-1] == [["EUR"]]


def test_the_lookup_of_many_new_accounts_can_give_the_loop_back_after_each(service, monkeypatch):
    # Work takes no time on the simulated clock, so only a slice without any time ends early.
    monkeypatch.setattr(PaymentPriority, "slice_s", 0)
    accounts = [Account(f"a{number}", "EUR") for number in range(100)]

    _, _, records = service.ask("create_accounts+echo", accounts).reply[-1]

    assert len(records) == len(accounts)
    assert service.reads._scheduler.interruption_count >= len(accounts) - 1


def fail_to_read(*_):
    raise StorageError("unreadable")


def test_a_write_whose_records_cannot_be_read_still_succeeds(node, service, monkeypatch):
    monkeypatch.setattr(type(node.ledger.queries), "lookup_transfers", fail_to_read)

    service.ask("create_transfers+echo", [pay("t"), pay("made")]).assert_is("ok")


def test_a_write_whose_receipts_cannot_be_read_is_never_said_to_have_failed(node, service, monkeypatch):
    monkeypatch.setattr(type(node.ledger.queries), "receipts", fail_to_read)

    service.ask("create_transactions", [order("x"), order("done")]).assert_is("unknown")


def test_only_declined_transfers_are_counted_as_such(service):
    service.ask("create_transfers", [pay("a"), pay("made"), pay("b", "nobody")])
    service.ask("create_accounts", [Account("ann", "USD")])

    proposer = service.group_commit.proposer
    assert proposer.answered_count == 4
    assert proposer.declined == {NO_PAYEE.wire_name: 1}
