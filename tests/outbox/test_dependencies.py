"""A request never overtakes a waiting entry that opens its account or makes its target."""

import pytest

from raftpay import Account, Condition, Transaction, Transfer
from raftpay.outbox import Freeze

BEN = Account("ben", "EUR")
HOLD = Transfer.hold("room", "ann", "shop", 10, timeout_s=0)
SALE = Transaction("sale", [Transfer("", "ann", "shop", 10), Transfer('"fee"', "ann", "shop", 1)])
CASES = {
    "credit account": (BEN, Transfer("a", "bank", "ben", 1)),
    "debit account of a leg": (BEN, Transaction("a", [Transfer("", "ben", "bank", 1)])),
    "condition": (BEN, Transaction("a", [Transfer("", "ann", "shop", 1)], [Condition("ben", balance_min=0)])),
    "freeze": (BEN, Freeze("ben")),
    "capture": (HOLD, Transfer.capture("a", "room")),
    "void in a transaction": (HOLD, Transaction("a", [Transfer.void("", "room")])),
    "reversal": (SALE, Transaction("a", reverses="sale")),
    "leg": (SALE, Transfer.refund("a", "sale/0")),
    "leg with an id of its own": (SALE, Transfer.refund("a", '"fee"')),
}


@pytest.mark.parametrize("case", CASES)
def test_a_caller_sends_the_earlier_entry_first(app, case):
    earlier, later = CASES[case]
    app.add(earlier, key="earlier")

    assert app.wait(app.add(later, key="later")).state == "done"
    assert app.handled() == [f"{earlier.id} done", f"{later.id} done"]


def test_a_caller_follows_a_chain_through_several_keys(app):
    app.add(BEN)
    app.add(Transfer("before", "ann", "shop", 1), key="hold")
    app.add(Transfer.hold("room", "ann", "ben", 10, timeout_s=0), key="hold")
    app.add(Transfer("after", "ann", "shop", 1), key="hold")
    app.add(Transfer.capture("bill", "room"))

    assert app.wait(app.add(Transfer.refund("refund", "bill"))).state == "done"
    assert app.handled() == ["before done", "ben done", "room done", "bill done", "refund done"]


def test_entries_behind_a_failing_one_are_parked_and_go_on_with_it(app):
    app.broken.add("ben")
    opened = app.add(BEN)
    first, _ = (app.add(Transfer(id_, "bank", "ben", 1)) for id_ in "ab")
    app.add(Transfer("other", "bank", "shop", 1))

    assert app.wait(first, timeout_s=3600).state == "waiting"
    assert app.work() == ["other done"]
    assert app.sql("SELECT request_id FROM raftpay_outbox WHERE due_at IS NOT NULL") == ["ben"]

    app.broken.clear()
    assert app.wait(opened).state == "done"
    assert app.work()[1:] == ["ben done", "a done", "b done"]


def test_a_worker_finds_an_entry_that_a_process_of_version_1_has_left_parked(app, start_app):
    app.broken.add("ben")
    app.add(BEN)
    app.add(Transfer("a", "bank", "ben", 1))
    app.work()

    app.sql("UPDATE raftpay_outbox SET state = 'done', answered_at = added_at, due_at = NULL WHERE key = 'ben'")

    assert start_app().work() == ["a done"]


def test_a_request_does_not_wait_for_a_later_entry_of_its_own_key(app):
    app.add(Transfer("early", "bank", "ben", 1), key="ben")
    app.add(BEN)

    assert app.work() == ["early review", "ben done"]
