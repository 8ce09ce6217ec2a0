"""A hold that has run out does not stay open after `reconcile --apply`, whatever became of the requests on it."""

import pytest
from msgspec.structs import replace

from raftpay.model import TIME_MAX, Access, AuditEvent, CreateTransfers, Transfer, TransferFlag
from raftpay.model.late_captures import without_marks
from raftpay.model.types import ExpireHold, ReplaySteps, Step
from tests.core.ledger.random_commands import SECOND
from tests.harness.tables import table
from tests.recovery.reconcile.parted_ledgers import HOLD, OTHER, POST, applied, has, parted, send

# `parted` puts the new ledger a minute ahead.
SHORT, LONG = replace(HOLD, timeout_s=30), replace(HOLD, timeout_s=600)
PART = Transfer.capture("part", "hold", 5, keep_rest=True)
EXTEND = Transfer("extend", "", "", None, flags=TransferFlag.ADJUST, target_id="hold", timeout_s=600)
SHORTEN = replace(EXTEND, id="shorten", timeout_s=30)
SPEND_ALL = Transfer("spend", "ann", "ben", 70)


def status(ledger):
    return ledger.lookup_transfers(["hold"])[0].pending_status


@table(
    "lost, skip, expected",
    {
        "its capture": ([SHORT, POST], "post", "expired"),
        "a partial capture": ([SHORT, PART], "part", "expired"),
        "its extension": ([SHORT, EXTEND], "extend", "expired"),
        "the capture after a shortening": ([LONG, SHORTEN, POST], "post", "expired"),
        "the capture after an extension": ([SHORT, EXTEND, POST], "post", "pending"),
        "the capture of a hold that has not run out": ([LONG, POST], "post", "pending"),
        "a partial capture before the final one": ([SHORT, PART, POST], "part", "posted"),
    },
)
def test_a_hold_keeps_its_original_deadline_if_a_request_on_it_is_left_out(lost, skip, expected):
    old, new = parted(lost)

    refused, rest = applied(old, new, skip=[skip])

    assert (refused, rest.count, status(new)) == ([], 0, expected)


def test_such_a_hold_does_not_keep_a_later_payment_from_its_money():
    old, new = parted([SHORT, POST])
    send(old, SPEND_ALL, after=40 * SECOND)

    assert applied(old, new, skip=["post"])[0] == []
    assert has(new, "spend") == ["spend"]


def test_a_hold_keeps_the_money_until_a_person_has_decided_on_its_capture():
    old, new = parted([SHORT])
    certain_until = old.time
    send(old, POST)

    applied(old, new, certain_until=certain_until)
    assert status(new) == "pending"

    _, rest = applied(old, new, certain_until=certain_until, skip=["post"])
    assert (rest.count, status(new)) == (0, "expired")


@pytest.mark.parametrize("change", [EXTEND, PART, replace(EXTEND, amount=50, timeout_s=0)])
def test_a_hold_that_its_sender_has_changed_since_stays_open(change):
    old, new = parted([SHORT, POST], [SHORT, change])

    _, rest = applied(old, new, skip=["post"])

    assert (rest.count, status(new)) == (0, "pending")


def test_a_hold_expires_although_its_maker_may_no_longer_void_it():
    old, new = parted([SHORT, POST], [AuditEvent("root", "add_access app", Access("app", "payer", b"1", "shop:"))])
    send(new, CreateTransfers([SHORT], "root"))

    _, rest = applied(old, new, skip=["post"])

    assert (rest.count, status(new)) == (0, "expired")


@pytest.mark.parametrize(("since", "expected"), [([], "expired"), ([replace(PART, id="again")], "pending")])
@pytest.mark.parametrize(("shared", "set_by"), [([LONG], "hold"), ([SHORT, EXTEND, PART], "extend")])
def test_a_lost_repeat_of_an_expiry_comes_back_unless_the_hold_was_changed_since(shared, set_by, since, expected):
    old, new = parted([], since, shared=[*shared, OTHER])
    send(old, ReplaySteps([Step(ExpireHold(set_by, "hold", "app"))], TIME_MAX, "app"))
    assert status(old) == "expired"

    refused, rest = applied(old, new)

    assert (refused, rest.count, status(new)) == ([], 0, expected)


@pytest.mark.parametrize("capture", [POST, PART])
def test_a_late_capture_and_its_refund_come_back_after_a_second_loss(capture):
    refund = Transfer.refund("refund", capture.id, 1)
    old, first = parted([capture], shared=[SHORT])
    applied(old, first)
    send(first, refund)
    _, second = parted([], shared=[SHORT])

    refused, rest = applied(first.ledger, second)

    assert (refused, rest.count, rest.left) == ([], 0, [])
    (late,) = second.lookup_transfers([capture.id])
    assert (late.hold_id, without_marks(late).hold_id, without_marks(late).flags) == ("", "hold", capture.flags)
    assert has(second, "refund") == ["refund"]
