"""An account's activity has a line for each movement of money, and one for each hold, in memory and on disk."""

from itertools import pairwise

import pytest

from raftpay.core.ledger.slices import run_slices
from raftpay.model import ActivityQuery, Command, CreateTransactions, Transaction, Transfer
from raftpay.model.flags import ADJUST, KEEP_REST, PENDING, POST, REVERSAL, VOID
from tests.core.ledger.window_pair import Pair

# The id, kind, amount, other account, balance, state and held amount of each line of "c", oldest first.
LINES = [
    ("top-up", "payment", 1000, "a", 1000, "", 0),
    ("raised", "hold", -250, "b", 1000, "pending", 250),
    ("parts", "hold", -100, "b", 1000, "pending", 70),
    ("part", "capture", -30, "b", 970, "", 0),
    ("taken", "hold", -50, "b", 970, "posted", 0),
    ("take", "capture", -40, "b", 930, "", 0),
    ("back", "refund", 15, "b", 945, "", 0),
    ("dropped", "hold", -90, "b", 945, "voided", 0),
    ("late", "hold", 5, "a", 945, "expired", 0),
    ("last", "payment", -1, "b", 944, "", 0),
    ("freed", "hold", -2, "b", 944, "voided", 0),
]


def hold(id_, amount):
    return Transfer(id_, "c", "b", amount, flags=PENDING)


def act(id_, flags, target, amount=None):
    return Transfer(id_, "", "", amount, flags=flags, target_id=target)


@pytest.fixture(scope="module")
def pair():
    pair = Pair()
    results = pair.send(
        Transfer("top-up", "a", "c", 1000),
        hold("raised", 10),
        act("raise", ADJUST, "raised", 250),
        hold("parts", 100),
        act("part", POST | KEEP_REST, "parts", 30),
        hold("taken", 50),
        act("take", POST, "taken", 40),
        act("back", REVERSAL, "take", 15),
        hold("dropped", 20),
        act("more", ADJUST, "dropped", 90),
        act("drop", VOID, "dropped"),
        Transfer("late", "a", "c", 5, flags=PENDING, timeout_s=1),
    )
    results += pair.send(Transfer("last", "c", "b", 1), hold("freed", 2), act("free", VOID, "freed"), after_s=2)
    assert not any(results)
    pair.fill("later")
    assert pair.is_forgotten("dropped")
    return pair


def pages_of(ledger, **query):
    page = run_slices(ledger.queries.account_activity(ActivityQuery("c", **query)))
    return [page.items, *(pages_of(ledger, **query | {"cursor": page.cursor}) if page.cursor else [])]


def lines_of(ledger, **query):
    return [line for page in pages_of(ledger, **query) for line in page]


def shown(lines):
    return [(it.transfer.id, it.kind, it.amount, it.counterparty, it.balance, it.state, it.held) for it in lines]


@pytest.mark.parametrize("limit", [1, 2, 3, 100])
@pytest.mark.parametrize("which", ["keeping", "dropping"])
def test_the_lines_are_the_same_wherever_the_rows_are_and_the_pages_end(pair, which, limit):
    ledger = getattr(pair, which)

    assert shown(lines_of(ledger, limit=limit)) == LINES[::-1]
    assert shown(lines_of(ledger, limit=limit, newest_first=False)) == LINES
    assert shown(lines_of(ledger, limit=limit, holds_only=True)) == [it for it in LINES[::-1] if it[1] == "hold"]


def test_the_changes_lead_from_each_balance_to_the_next(pair):
    lines = lines_of(pair.dropping, newest_first=False)

    assert [before.balance + line.change for before, line in pairwise(lines)] == [line[4] for line in LINES[1:]]


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("which", ["keeping", "dropping"])
def test_the_line_of_a_partial_capture_counts_the_rest_of_its_hold_as_pending(pair, which, limit):
    ledger = getattr(pair, which)
    paying = {line.transfer.id: line for line in lines_of(ledger, limit=limit)}
    page = run_slices(ledger.queries.account_activity(ActivityQuery("b", newest_first=False)))
    paid = {line.transfer.id: line for line in page.items}

    assert [(paying[id_].debits_pending, paid[id_].credits_pending) for id_ in ("part", "take")] == [(320, 320)] * 2


def test_a_lookup_has_the_last_amount_of_a_hold_also_after_its_end(pair):
    records = pair.dropping.lookup_transfers(["raised", "parts", "dropped", "last"])

    assert [(it.amount, it.last_amount) for it in records] == [(10, 250), (100, 100), (20, 90), (1, None)]


def test_a_line_has_the_transfer_that_a_lookup_gives(pair):
    listed = [line.transfer for line in lines_of(pair.dropping)]
    looked_up = pair.keeping.lookup_transfers([transfer.id for transfer in listed])

    assert [(it, it.captured, it.expires_at) for it in listed] == [(it, it.captured, it.expires_at) for it in looked_up]


def test_a_page_goes_on_past_rows_that_have_no_line(pair):
    assert shown(pages_of(pair.dropping, limit=1)[0]) == LINES[-1:]


def test_an_unknown_account_has_no_activity(pair):
    assert run_slices(pair.dropping.queries.account_activity(ActivityQuery("nobody"))).items == []


def test_a_leg_names_its_transaction():
    pair = Pair()
    pair.apply(Command(100, [CreateTransactions([Transaction("sale", [Transfer("", "c", "b", 1)])])]))

    assert [line.transaction_id for line in lines_of(pair.keeping)] == ["sale"]
