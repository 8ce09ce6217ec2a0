"""What the query `lineage` tells each kind of caller."""

import pytest
from msgspec import convert

from raftpay.model import Access
from raftpay.model.protocol import LineageInfo, Role
from raftpay.model.protocol.recovery import ACCOUNT_MARK, MISTAKE_MARK
from raftpay.server.rpc.callers import known_client
from tests.harness.lone_node import OLD, OWN
from tests.harness.tables import table
from tests.server.lone_service import ROOT, LoneService

NAMES = ("bar:till", "order-1", "order-2*", "s*", "shop:till", "x")


def ask(service, *concerning, by=ROOT):
    call = service.ask("lineage", list(concerning), "local", by=by)
    call.assert_is("ok")
    return convert(call.reply, LineageInfo)


@pytest.fixture
def service(node):
    node.restore(lineage=OWN)
    return LoneService(node)


@pytest.fixture
def after_loss(service):
    service.ask("open_books").assert_is("ok")
    service.ask("skip_lost", OLD, [*NAMES, *(MISTAKE_MARK + name for name in NAMES)]).assert_is("ok")
    service.ask("waive_loss", OLD, "the disks burnt", by=ROOT).assert_is("ok")
    return service


def test_a_new_lineage_counts_once_the_ledger_is_open_and_payers_wait_for_admission(node, service):
    node.change_epoch(fork=node.ledger.changes.end)
    seen = [ask(service)]
    for step in ("open_books", "admit_writes"):
        service.ask(step).assert_is("ok")
        seen.append(ask(service))

    assert [(info.ledger_id, info.lineage, info.is_admitted, len(info.losses)) for info in seen] == [
        (OLD, 0, False, 0),
        (OLD, OWN, False, 1),
        (OLD, OWN, True, 1),
    ]


@pytest.mark.parametrize("role", Role)
def test_every_role_may_ask_but_only_readers_learn_names(after_loss, role):
    (loss,) = ask(after_loss, *NAMES, by=known_client("app", role.value)).losses

    expected = ("", "", (), ()) if role in (Role.MONITOR, Role.ADMIN) else ("root", "the disks burnt", NAMES, NAMES)
    assert (loss.closed_by, loss.reason, loss.skipped, loss.mistakes) == expected
    assert (loss.state, loss.omission) == ("waived", "deliberate")


@table(
    "concerning, names",
    {
        "nothing": ([], ()),
        "other ids": (["order-", "order-10", "order-3", "xy"], ()),
        "an id": (["z", "order-1"], ("order-1",)),
        "an id with a named prefix": (["order-25", "a"], ("order-2*",)),
        "a payee": (["bar:till"], ("bar:till",)),
    },
)
def test_a_limited_caller_learns_only_the_names_that_concern_it(after_loss, concerning, names):
    shop = after_loss.grant(Access("shop", "payer", accounts="shop:"))

    (loss,) = ask(after_loss, *concerning, by=shop).losses

    assert loss.skipped == loss.mistakes == (*names, "s*", "shop:till")
    assert (loss.closed_by, loss.reason) == ("", "")


def test_a_limited_caller_is_not_told_of_a_strangers_account(service):
    service.ask("open_books").assert_is("ok")
    marked = [
        *(ACCOUNT_MARK + name for name in ("lost", "cu*")),
        *(MISTAKE_MARK + name for name in ("ann", "lost", "cu*")),
    ]
    service.ask("skip_lost", OLD, marked).assert_is("ok")
    shop = service.grant(Access("shop", "payer", accounts="shop:"))

    assert ask(service, "ann", "lost", "cu:1", by=shop).losses[0].mistakes == ()
    assert ask(service).losses[0].mistakes == ("ann", "cu*", "lost")
