"""Nodes of the last release and of the present code keep one ledger under every kind of transfer, whoever leads."""

import time
from datetime import UTC, datetime
from functools import reduce
from operator import or_

import pytest

import raftpay
from raftpay import Account, AccountFlag, Client, Condition, Transaction, Transfer, TransferFlag
from raftpay.admin.check import check_ledgers
from raftpay.support import native
from raftpay_lab.drills.cluster_loss import nodes_of
from tests.campaigns.releases.operations import MakeNodes, bootstrap
from tests.releases.table import DEADLINE_S, LAST, PRESENT, compile_once

pytestmark = pytest.mark.usefixtures("earlier_releases")

F = TransferFlag


def accounts(p: str) -> list[Account]:
    return [
        Account(f"{p}wallet", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, metadata={"name": "Müller"}),
        Account(f"{p}loan", "EUR", flags=AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS),
        *(Account(p + name, "EUR") for name in ("payer", "payee")),
    ]


def transfers(p: str) -> list[tuple[Transfer, str]]:
    """Each transfer with its result. All new ids begin with `p`."""
    wallet, loan, today = f"{p}wallet", f"{p}loan", datetime.now(UTC).date()
    created = [
        Transfer(f"{p}paid", "bank", wallet, 1000, code=3, reference="家賃", metadata={"order": '"7"\n'}),
        Transfer(f"{p}dated", "bank", "shop", 1, value_date=today),
        Transfer(f"{p}linked", loan, "shop", 30, flags=F.LINKED),
        Transfer(f"{p}repaid", "shop", loan, 99, flags=F.BALANCING_CREDIT),
        Transfer.hold(f"{p}hold", wallet, "shop", 100, timeout_s=3600),
        Transfer.capture(f"{p}part", f"{p}hold", 30, keep_rest=True),
        Transfer(f"{p}raised", "", "", 150, flags=F.ADJUST, target_id=f"{p}hold", timeout_s=7200),
        Transfer.capture(f"{p}tipped", f"{p}hold", 130, forced=True),
        Transfer(f"{p}own", wallet, "shop", 5, flags=F.PENDING | F.MAKER_ONLY),
        Transfer.void(f"{p}void", f"{p}own"),
        Transfer.refund(f"{p}refund", f"{p}paid", 60),
        Transfer.refund(f"{p}undone", f"{p}refund"),
        Transfer(f"{p}rest", "", "", None, flags=F.REVERSAL | F.TAKE_REST, target_id=f"{p}tipped"),
        Transfer(f"{p}most", wallet, "shop", 500, flags=F.BALANCING_DEBIT),
        Transfer(f"{p}sweep", wallet, "shop", None, flags=F.TAKE_REST),
        Transfer(f"{p}forced", wallet, "cold", 7, flags=F.FORCED),
        Transfer(f"{p}closing", f"{p}payer", f"{p}payee", 0, flags=F.PENDING | F.CLOSING_DEBIT | F.CLOSING_CREDIT),
        Transfer.capture(f"{p}closed", f"{p}closing", forced=True),
    ]
    return [
        *((transfer, "created") for transfer in created),
        (Transfer(f"{p}first", "bank", "shop", 1, flags=F.LINKED), "linked_event_failed"),
        (Transfer(f"{p}second", wallet, "shop", 1), "exceeds_credits"),
        (Transfer(f"{p}frozen", "bank", "cold", 1), "credit_account_frozen"),
        (Transfer(f"{p}late", "bank", f"{p}payee", 1), "credit_account_already_closed"),
        (Transfer(f"{p}paid", "bank", wallet, 999), "exists_with_different_amount"),
    ]


def transactions(p: str) -> list[tuple[Transaction, str]]:
    legs = [Transfer("", "bank", "shop", 9, metadata={"leg": "0"}), Transfer.hold("", "bank", "staff", 2, timeout_s=0)]
    return [
        (Transaction(f"{p}sale", legs, [Condition("shop", balance_min=0)], {"order": "8"}), "created"),
        (Transaction(f"{p}return", reverses=f"{p}sale"), "created"),
        (Transaction(f"{p}unmet", legs, [Condition("shop", balance_max=0)]), "condition_not_met"),
    ]


def send_every_kind(client: Client, p: str) -> int:
    """Send each kind twice, wait until a hold has expired, and return the flags that were used."""
    assert client.create_accounts(accounts(p)).are_ok
    imported = Transfer(f"{p}imported", "bank", "shop", 1, flags=F.IMPORTED, timestamp=time.time_ns())
    sent = transfers(p)
    for create, cases in (
        (client.create_transfers, [(imported, "created")]),
        (client.create_transfers, sent),
        (client.create_transactions, transactions(p)),
    ):
        events, results = map(list, zip(*cases, strict=True))
        assert [outcome.result.wire_name for outcome in create(events)] == results
        repeated = [outcome.result.wire_name for outcome in create(events)]
        assert [result == "exists" for result in repeated] == [result == "created" for result in results]
    # This one is not retried, because it may have expired by then.
    assert client.hold(f"{p}brief", "bank", "shop", 5, timeout_s=1)
    end_s = time.monotonic() + DEADLINE_S
    while (hold := client.lookup_transfers([f"{p}brief"])[0]) and hold.pending_status == "pending":
        assert time.monotonic() < end_s, "the hold does not expire"
        time.sleep(0.1)
    return reduce(or_, (transfer.flags for transfer, _ in sent), imported.flags)


def test_the_digests_are_equal_under_every_kind_of_transfer_and_each_leader(
    make_nodes: MakeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, nodes = compile_once(LAST), make_nodes("ledger")
    bootstrap(LAST, old, nodes)
    _, compiled, pure = nodes.names
    for name in (compiled, pure):
        nodes.stop_node(name)
        if name == pure:
            monkeypatch.setenv("RAFTPAY_PURE", "1")
        nodes.run(PRESENT, name)
        nodes.wait_ready(timeout_s=DEADLINE_S)
    statuses = [nodes.wait_answer(name, timeout_s=DEADLINE_S) for name in nodes.names]
    assert [status.version for status in statuses] == [LAST.version, raftpay.__version__, raftpay.__version__]
    assert [status.is_compiled for status in statuses[1:]] == [native.IS_COMPILED, False]

    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        for leader in nodes.names:
            if nodes.wait_leader(timeout_s=DEADLINE_S) != leader:
                client.hand_over(leader)

            assert send_every_kind(client, f"{leader}-") == sum(F)

            assert nodes.wait_leader(timeout_s=DEADLINE_S) == leader
            compared = check_ledgers(nodes_of(nodes), deadline_s=DEADLINE_S)
            assert (compared.unreachable, compared.is_balanced, compared.has_equal_digests) == ([], True, True)
