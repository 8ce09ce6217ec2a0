"""Which items of a plan reach the new ledger, and what a mistake takes with it."""

from types import SimpleNamespace

import pytest

from raftpay.errors import OutcomeUnknown
from raftpay.ledger import CreateTransferResult as Result
from raftpay.ledger import CreateTransfers, Transfer
from raftpay.ledger.rules.replays import STALE
from raftpay.ledger.types import Step
from raftpay.payments.register import register_record
from raftpay.reconcile import replay
from raftpay.reconcile.comparison import REPEATED_TOO_LATE, TransferFate, TransferFinding
from raftpay.reconcile.mistakes import MistakeFilter
from raftpay.reconcile.plan import PlanItem, PlanOptions, PlanVerdict
from raftpay.reconcile.planner import CLOSINGS
from tests.tables import table


def item(name):
    """`left` and `omitted` are not to be sent, `done` ends a payment file, and `close` locks a period."""
    step = Step(CreateTransfers([Transfer(name, "ann", "ben", 1)]))
    made = PlanItem(
        CLOSINGS if name == "close" else "transfers", [name], step, records=[register_record(f"{name}:f:1")]
    )
    return made.with_verdict(PlanVerdict(name), "") if name in ("left", "omitted") else made


@table(
    "plan, result, keeps_going, requests, refused",
    {
        "all at once": ("a b done close", 0, False, ["a b done close"], []),
        "a payment is left to a person": ("left b done", 0, False, ["b"], []),
        "a payment is omitted": ("omitted b done", 0, False, ["b done"], []),
        "a refusal": ("a b", Result.EXCEEDS_CREDITS, False, ["a b"], ["a"]),
        "past a refusal": ("a done close b", Result.EXCEEDS_CREDITS, True, ["a done close b", "b"], ["a"]),
        "its sender was faster": ("a b", Result.EXISTS, False, ["a b", "b"], []),
        "another transfer has its id": ("a b", Result.EXISTS_WITH_DIFFERENT_AMOUNT, True, ["a b", "replanned"], []),
        "another replay has run": ("a b", STALE, True, ["a b", "replanned"], []),
    },
)
def test_what_follows_the_result_of_the_first_step(plan, result, keeps_going, requests, refused):
    def apply(steps, *, planned_at):
        assert planned_at == len(sent)
        sent.append(" ".join(step.request.events[0].id for step in steps))
        return len(sent), bytes([result if len(sent) == 1 else 0] * len(steps))

    sent = []
    plans = iter([map(item, plan.split()), [item("replanned")]])

    left = replay.replay_plan(plans.__next__, SimpleNamespace(replay=apply), planned_at=0, keeps_going=keeps_going)

    assert (sent, [one.ids[0] for one in left]) == (requests, refused)


def test_a_replay_whose_plans_are_all_stale_does_not_pass_for_finished():
    new = SimpleNamespace(replay=lambda _steps, planned_at: (planned_at, bytes([STALE])))

    with pytest.raises(OutcomeUnknown, match="somebody else reconciles"):
        replay.replay_plan(lambda: [item("a")], new, planned_at=0, keeps_going=True)


@pytest.mark.parametrize(("include", "is_skipped"), [([], True), (["t*"], True), (["t1*"], False), (["t12"], False)])
def test_a_remembered_skip_is_overridden_only_by_its_own_name_or_a_full_id(include, is_skipped):
    options = PlanOptions(certain_until=0, now_ns=0, skipped_before=["t1*"], include=include)

    assert options.was_skipped(["t12"]) == is_skipped


def lost(words, fate=TransferFate.LOST, why=""):
    id_, debit, credit = words.split()
    then = SimpleNamespace(id=id_, debit_account=debit, credit_account=credit, flags=0, target_id="", transaction_id="")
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
def test_what_comes_back_after_a_mistake(transactions, unaffected, back):
    mistakes = MistakeFilter(["bad*"], unaffected)

    revised = [leg for legs in transactions for leg in mistakes.revise_all([*map(lost, legs)])]

    assert [leg.then.id for leg in revised if leg.fate is TransferFate.LOST] == back


@pytest.mark.parametrize(("fate", "why"), [(TransferFate.AGAIN, ""), (TransferFate.DECIDE, REPEATED_TOO_LATE)])
def test_a_mistake_that_was_sent_again_does_not_pass_for_undone(fate, why):
    assert MistakeFilter(["bad"]).revise(lost("bad firm ann", fate, why)).fate is TransferFate.OTHERWISE
