"""Which items of a plan reach the new ledger, and what a mistake takes with it."""

from types import SimpleNamespace

import msgspec
import pytest

from raftpay.core.ledger.rules.replays import AHEAD, STALE
from raftpay.errors import OutcomeUnknown
from raftpay.model import CreateTransferResult as Result
from raftpay.model import CreateTransfers, Transfer, TransferFlag
from raftpay.model.types import Step
from raftpay.payment_files.register import register_record
from raftpay.recovery.reconcile import replay
from raftpay.recovery.reconcile.comparison import REPEATED_TOO_LATE, TransferFate, TransferFinding
from raftpay.recovery.reconcile.mistakes import MistakeFilter
from raftpay.recovery.reconcile.plan import PlanItem, PlanOptions, PlanVerdict
from raftpay.recovery.reconcile.planner import CLOSINGS
from raftpay.recovery.reconcile.report import FindingTotals
from tests.harness.tables import case, table
from tests.recovery.reconcile.parted_ledgers import FREEZE, OTHER, PAID, parted, plan_of


def item(name):
    """`left` and `omitted` are not to be sent, `done` ends a payment file, and `close` locks a period."""
    step = Step(CreateTransfers([Transfer(name, "ann", "ben", 1)]))
    planned = PlanItem(
        CLOSINGS if name == "close" else "transfers", [name], step, records=[register_record(f"{name}:f:1")]
    )
    return planned.with_verdict(PlanVerdict(name), "") if name in ("left", "omitted") else planned


@table(
    "plan, result, requests, refused",
    {
        "all at once": ("a b done close", Result.CREATED, ["a b done close"], []),
        "a payment is left to a person": ("left b done", Result.CREATED, ["b"], []),
        "a payment is omitted": ("omitted b done", Result.CREATED, ["b done"], []),
        "a refusal": ("a b", Result.EXCEEDS_CREDITS, ["a b"], ["a"]),
        "past a refusal": case(
            "a done close b", Result.EXCEEDS_CREDITS, ["a done close b", "b"], ["a"], keeps_going=True
        ),
        "its sender was faster": ("a b", Result.EXISTS, ["a b", "b"], []),
        "another transfer has its id": case(
            "a b", Result.EXISTS_WITH_DIFFERENT_AMOUNT, ["a b", "replanned"], [], keeps_going=True
        ),
        "another replay has run": case("a b", STALE, ["a b", "replanned"], [], keeps_going=True),
        "it is ahead of the clocks": ("a b", AHEAD, ["a b"], ["a"]),
    },
    keeps_going=False,
)
def test_a_replay_stops_at_a_refusal_unless_told_to_go_on_and_plans_again_if_its_plan_is_stale(
    plan, result, keeps_going, requests, refused
):
    """Each word is an item. Those of the first request get `result`, and all later ones succeed."""

    def apply(steps, *, planned_at):
        assert planned_at == len(sent)
        sent.append(" ".join(step.request.items[0].id for step in steps))
        each_result = result if len(sent) == 1 else Result.CREATED
        return len(sent), bytes([each_result] * len(steps))

    sent = []
    plans = iter([map(item, plan.split()), [item("replanned")]])

    left = replay.replay_plan(
        plans.__next__, SimpleNamespace(replay=apply), planned_at=0, keeps_going=keeps_going, try_approve=bool
    )

    assert sent == requests
    assert [refusal.ids[0] for refusal in left] == refused


def requests_for(plan):
    """Return the ids in each request to a ledger that accepts everything."""

    def apply(steps, *, planned_at):
        sent.append(" ".join(step.request.items[0].id for step in steps))
        return planned_at, bytes(len(steps))

    sent = []
    replay.replay_plan(lambda: plan, SimpleNamespace(replay=apply), planned_at=0, keeps_going=False, try_approve=bool)
    return sent


STEP_BYTES = len(msgspec.msgpack.encode(item("a").step))


@table(
    "limit, value, requests",
    {
        "items": ("_ITEMS_MAX", 2, ["a b", "c d", "e"]),
        "bytes": ("_BYTES_MAX", 2 * STEP_BYTES, ["a b", "c d", "e"]),
        "each step is too large": ("_BYTES_MAX", 1, ["a", "b", "c", "d", "e"]),
    },
)
def test_a_plan_is_sent_once_and_in_order_in_requests_of_limited_size(monkeypatch, limit, value, requests):
    monkeypatch.setattr(replay, limit, value)

    assert requests_for(map(item, "abcde")) == requests


@table(
    "first, expected",
    {
        "a payment is left to a person": (item("left"), ["b"]),
        "an action is left to a person": (PlanItem("acts", ["shop"], None, PlanVerdict.LEFT), ["b", "done"]),
        "a payment is omitted": (item("omitted"), ["b", "done"]),
    },
)
def test_the_end_of_a_file_is_announced_and_sent_unless_a_payment_is_undecided(first, expected):
    plan = [first, item("b"), item("done")]

    assert replay.summarize_plan(plan, with_ids=True).ids == expected
    assert requests_for(plan) == [" ".join(expected)]


def test_the_summary_of_a_plan_has_the_amounts_and_the_actions():
    summary = replay.summarize_plan(plan_of(*parted([PAID, OTHER, FREEZE])))

    assert summary.kinds == {
        "transfers": FindingTotals(2, {"EUR": PAID.amount + OTHER.amount}, ["paid", "other"]),
        "account changes": FindingTotals(1, {}, ["freeze ben"]),
    }


def test_a_replay_whose_plans_are_all_stale_does_not_pass_for_finished():
    new = SimpleNamespace(replay=lambda _steps, planned_at: (planned_at, bytes([STALE])))

    with pytest.raises(OutcomeUnknown, match="somebody else reconciles"):
        replay.replay_plan(lambda: [item("a")], new, planned_at=0, keeps_going=True, try_approve=bool)


@table(
    "include, is_skipped",
    {
        "nothing is included": case(include=[], is_skipped=True),
        "a wider pattern": case(include=["t*"], is_skipped=True),
        "the same pattern": case(include=["t1*"], is_skipped=False),
        "the full id": case(include=["t12"], is_skipped=False),
    },
)
def test_a_remembered_skip_is_overridden_only_by_its_own_name_or_a_full_id(include, is_skipped):
    options = PlanOptions(certain_until=0, now_ns=0, skipped_before=["t1*"], include=include)

    assert options.was_skipped(["t12"]) == is_skipped


def lost(words, fate=TransferFate.LOST, why="", flags=0):
    """The words are the id of a transfer, its payer and its payee."""
    id_, debit, credit = words.split()
    then = SimpleNamespace(
        id=id_, debit_account=debit, credit_account=credit, flags=flags, target_id="", transaction_id=""
    )
    return TransferFinding(fate, then, why=why)


@table(
    "transactions, unaffected, back",
    {
        "by prefix": ([["bad1 firm ann"], ["good dan eve"]], [], ["good"]),
        "the money was passed on": ([["bad1 firm ann"], ["on ann ben"], ["further ben eve"]], [], []),
        "a possible refund": ([["bad1 firm ann"], ["refund eve firm"], ["wage firm dan"]], [], ["wage"]),
        "the payer is unaffected": ([["bad1 firm ann"], ["sale eve firm"]], ["firm"], ["sale"]),
        "a second mistake funds the payer": ([["bad1 firm ann"], ["bad2 eve firm"], ["wage firm dan"]], [], []),
        "an earlier leg of its transaction": ([["fee dan eve", "bad1 firm ann"]], [], []),
        "another transaction": ([["bad1 firm ann"], ["one dan eve", "two eve ben"]], [], ["one", "two"]),
    },
)
def test_after_a_mistake_only_the_payments_that_cannot_depend_on_it_come_back(transactions, unaffected, back):
    mistakes = MistakeFilter(["bad*"], unaffected)

    revised = [leg for legs in transactions for leg in mistakes.revise_all([*map(lost, legs)])]

    assert [leg.then.id for leg in revised if leg.fate is TransferFate.LOST] == back


@pytest.mark.parametrize(("fate", "why"), [(TransferFate.AGAIN, ""), (TransferFate.DECIDE, REPEATED_TOO_LATE)])
def test_a_mistake_that_was_sent_again_does_not_pass_for_undone(fate, why):
    assert MistakeFilter(["bad"]).revise(lost("bad firm ann", fate, why)).fate is TransferFate.OTHERWISE


@table(
    "released, fate",
    {
        "it is a mistake": ("bad2 ann ben", TransferFate.DECIDE),
        "it depended on a mistake": ("hold ann ben", TransferFate.LOST),
    },
)
def test_what_moved_no_money_holds_up_its_payee_only_if_it_is_a_mistake(released, fate):
    mistakes = MistakeFilter(["bad*"])
    mistakes.revise(lost("bad1 firm ann"))

    mistakes.revise(lost(released, TransferFate.NOTHING, flags=TransferFlag.PENDING))

    assert mistakes.revise(lost("further ben eve")).fate is fate
