"""Who learns why an account is frozen, and how a leader freezes while another node still runs 0.14.0."""

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from raftpay.model import TIME_MAX, Access, OperatorAction
from raftpay.model.protocol import OperateRequest
from raftpay.model.types import ExpireHold, Step
from raftpay.server.writes.ledger_actions import freeze_event
from tests.server.lone_service import ACCOUNTS, LoneService

FREEZE, UNFREEZE = OperatorAction.FREEZE, OperatorAction.UNFREEZE
TILL = "shop:till"
READS = {
    "a lookup": ("lookup_accounts", [TILL]),
    "a list": ("list_accounts", {"prefix": "shop:"}),
    "the events": ("changes", "start"),
    "the packed events": ("packed_changes", "start"),
}
WRITES = {
    "an update": ("update_account+echo", TILL, {"k": "v"}),
    "an opening": ("create_accounts+echo", [replace(ACCOUNTS[0], id="shop:new", overdraft_limit=0)]),
}


@pytest.fixture
def service(node):
    return LoneService(node)


def freeze_of(service):
    (till,) = service.node.ledger.lookup_accounts([TILL])
    return till.status, till.freeze_only, till.freeze_reason


@pytest.mark.parametrize(
    ("role", "prefix", "requests", "is_shown"),
    [
        ("payer", "shop:", READS | WRITES, False),
        ("reader", "shop:", READS, False),
        ("controller", "shop:", READS, True),
        ("payer", "", READS | WRITES, True),
    ],
)
def test_a_limited_token_learns_the_reason_and_the_id_only_if_it_is_a_controllers(
    service, role, prefix, requests, is_shown
):
    caller = service.grant(Access("shop", role, b"1", prefix))
    service.ask(*WRITES["an opening"]).assert_is("ok")
    for account_id in TILL, "shop:new":
        service.ask("operate", FREEZE, account_id, 0, "debits", "fraud review", "fraud-4711").assert_is("ok")

    for name, request in requests.items():
        call = service.ask(*request, by=caller)

        call.assert_is("ok")
        assert b"frozen" in msgpack.encode(call.reply), name
        assert (b"fraud" in msgpack.encode(call.reply)) == is_shown, name


@pytest.mark.parametrize(
    ("role", "account_id", "outcome"),
    [("controller", TILL, "ok"), ("controller", "ann", "forbidden"), ("payer", TILL, "forbidden")],
)
def test_only_a_controller_of_the_account_looks_up_its_freezes(service, role, account_id, outcome):
    time, _ = service.ask("operate", FREEZE, account_id, 0, "", "", "f1").reply
    caller = service.grant(Access("shop", role, b"1", "shop:"))

    call = service.ask("lookup_freezes", [[account_id, "f1"], [account_id, "f2"]], by=caller)

    call.assert_is(outcome)
    assert call.reply == ([time, None] if outcome == "ok" else None)


def test_each_freeze_of_a_client_that_sends_no_id_gets_a_new_one_and_only_adds(service):
    for only in "debits", "credits":
        service.ask("operate", FREEZE, TILL, 0, only).assert_is("ok")

    events = service.ask("changes", "start").reply["items"]

    assert len({event["freeze_id"] for event in events if "freeze_id" in event}) == 2
    assert freeze_of(service) == ("frozen", "", "")


@pytest.fixture
def upgrading(service):
    service.node.raft.command_version = 7
    service.ask("operate", FREEZE, TILL, 0, "debits", "court order").assert_is("ok")
    return service


@pytest.mark.parametrize(
    ("params", "outcome", "expected"),
    [
        ((FREEZE, TILL, 0, "credits", "fraud"), "ok", ("frozen", "", "court order; fraud")),
        ((FREEZE, TILL, 0, "debits", "court order"), "ok", ("frozen", "debits", "court order")),
        ((FREEZE, TILL), "ok", ("frozen", "", "court order")),
        ((UNFREEZE, TILL), "ok", ("open", "", "")),
        ((FREEZE, TILL, 0, "", "x" * 140), "invalid: Give a shorter reason", None),
        ((UNFREEZE, TILL, 0, "credits"), "invalid/unsupported: until every node runs 0.15.0", None),
        ((UNFREEZE, TILL, 0, "", "", "u1"), "invalid/unsupported: until every node runs 0.15.0", None),
    ],
)
def test_during_an_upgrade_a_freeze_lifts_none_and_nothing_new_is_logged(upgrading, params, outcome, expected):
    upgrading.ask("operate", *params).assert_is(outcome)

    assert freeze_of(upgrading) == (expected or ("frozen", "debits", "court order"))
    assert upgrading.node.ledger.tables.required_version == 7


def test_during_an_upgrade_a_freeze_waits_for_the_answer_to_the_one_before(upgrading):
    first, second = (upgrading.send("operate", FREEZE, TILL, 0, only) for only in ("", "debits"))
    upgrading.node.run_s(0.1)

    first.assert_is("ok")
    second.assert_is("unavailable: another freeze")
    assert freeze_of(upgrading)[1] == ""


@pytest.mark.parametrize(
    "lost", [freeze_event(OperateRequest(UNFREEZE, TILL, id="u1"), "eve"), ExpireHold("hold", "hold", "eve")]
)
def test_during_an_upgrade_nothing_is_replayed_that_an_older_member_cannot_read(upgrading, lost):
    machine = upgrading.node.machine
    machine.epoch = replace(machine.epoch, lineage=7)

    upgrading.ask("replay", [Step(lost, 100)], TIME_MAX).assert_is("invalid/unsupported")


def test_a_member_of_the_last_release_does_not_bring_back_the_old_rules(service):
    service.ask("operate", FREEZE, TILL, 0, "", "", "f1").assert_is("ok")
    service.node.raft.command_version = 7

    assert service.ask("operate", FREEZE, TILL, 0, "", "", "f1").reply[1] == 5
