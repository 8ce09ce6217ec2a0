"""The real ledger against the naive model: the same random commands, the same queries, the same answers.

Both kinds of run are the same each time, so that a failure is never a matter of luck. To look further with fresh
seeds, for as long as there is patience: RAFTPAY_LEDGER_EXAMPLES=20000 pytest
tests/core/ledger/test_ledger_against_model.py
"""

import os
from collections import Counter
from collections.abc import Iterable
from random import Random

import pytest
from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from raftpay.core.ledger.snapshot.window import WindowSizes
from raftpay.model import Command, CreateAccountResult, CreateTransferResult, OperatorResult, Request
from raftpay.model.types import COMMAND_VERSION
from tests.core.ledger.random_cards import CardMaker, DisputeMaker, FreezeIdMaker
from tests.core.ledger.random_commands import CommandMaker
from tests.core.ledger.side_by_side import SideBySide

EXAMPLES_ASKED = int(os.environ.get("RAFTPAY_LEDGER_EXAMPLES", "0"))
EXAMPLES = EXAMPLES_ASKED or 60
STEPS = 40
# Together they reach every result.
SEEDS = (*range(20), 24, 27, 42, 43, 32, 100, 101, 117, 102, 104)
SEED_COMMANDS = 50
SIZES = ((1, 1), (3, 7), (8, 30))
# Rows, holds and failed ids are numbered from 0, or pass a number of 31 or 32 bits, or of ten digits, on the way.
FIRST_NUMBERS = (0, 0, 2**31 - 20, 2**32 - 20, 10**10 - 20)
# All workers of a parallel run must collect the same tests, so they draw from the run's random id.
FRESH_SEEDS = Random(os.environ.get("PYTEST_XDIST_TESTRUNUID")).sample(range(2**48), EXAMPLES_ASKED)
ENUMS = {"account": CreateAccountResult, "transfer": CreateTransferResult, "operator": OperatorResult}

dice = st.randoms(use_true_random=False)


class LedgerAgainstModel(RuleBasedStateMachine):
    """Hypothesis chooses which kinds of command come, and shrinks a failure to the few that matter."""

    def __init__(self) -> None:
        super().__init__()
        self.pair = SideBySide(WindowSizes(3, 7, 2**31 - 20))
        self.maker = CommandMaker(has_long_batches=False)

    def apply(self, dice: Random, requests: Iterable[Request]) -> None:
        command = Command(self.maker.later(dice), list(requests))
        note(repr(command))
        self.pair.apply(command)
        self.pair.tell(self.maker)

    @initialize()
    def open_accounts(self) -> None:
        self.pair.apply(self.maker.first_command())
        self.pair.tell(self.maker)

    @rule(dice=dice)
    def create_transfers(self, dice: Random) -> None:
        self.apply(dice, [self.maker.transfers(dice)])

    @rule(dice=dice)
    def create_transfers_in_two_requests(self, dice: Random) -> None:
        self.apply(dice, [self.maker.transfers(dice), self.maker.transfers(dice)])

    @rule(dice=dice)
    def create_transactions(self, dice: Random) -> None:
        self.apply(dice, [self.maker.transactions(dice)])

    @rule(dice=dice)
    def create_accounts(self, dice: Random) -> None:
        self.apply(dice, [self.maker.accounts(dice)])

    @rule(dice=dice)
    def import_items(self, dice: Random) -> None:
        self.apply(dice, [self.maker.imports(dice)])

    @rule(dice=dice)
    def operate(self, dice: Random) -> None:
        self.apply(dice, [self.maker.operator_action(dice)])

    @rule(dice=dice)
    def send_anything(self, dice: Random) -> None:
        self.apply(dice, [self.maker.request(dice) for _ in range(dice.choice((1, 2, 3)))])

    @rule(dice=dice)
    def retry_a_request(self, dice: Random) -> None:
        self.apply(dice, [dice.choice(self.maker.requests[-12:])] if self.maker.requests else [])

    @rule(dice=dice)
    def sweep(self, dice: Random) -> None:
        self.apply(dice, [])

    @rule(dice=dice)
    def ask(self, dice: Random) -> None:
        self.pair.ask(dice)

    @rule()
    def restore_from_a_snapshot(self) -> None:
        self.pair.restore()

    @rule(dice=dice)
    def seal_and_drop(self, dice: Random) -> None:
        self.pair.drop(dice)

    @rule(dice=dice)
    def change_one_item_of_the_past(self, dice: Random) -> None:
        self.pair.check_fork(dice)

    def teardown(self) -> None:
        self.pair.ask_everything()
        self.pair.check_replay(Random(len(self.pair.commands)))
        self.pair.check_snapshots()


LedgerAgainstModel.TestCase.settings = settings(
    max_examples=EXAMPLES,
    stateful_step_count=STEPS,
    derandomize=not EXAMPLES_ASKED,
    database=None,
    deadline=None,
    # Not the phase that explains: a shrunk list of commands says enough, and explaining one takes minutes.
    phases=[Phase.generate, Phase.shrink],
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
TestLedgerAgainstModel = LedgerAgainstModel.TestCase


def counts_of_run(seed: int) -> Counter[str]:
    """Plays a run of commands drawn with the seed, longer batches among them, and counts the results."""
    kind = CardMaker if seed >= 100 and seed % 4 != 3 else CommandMaker
    if kind is CardMaker and seed % 8 == 2:
        kind = DisputeMaker
    if kind is CardMaker and seed % 8 == 5:
        kind = FreezeIdMaker
    dice, maker = Random(seed), kind(has_long_batches=True, is_recent=seed % 4 != 3)
    sizes = WindowSizes(*dice.choice(SIZES), dice.choice(FIRST_NUMBERS))
    # What an old log holds is replayed under the rules of its time.
    pair = SideBySide(sizes, version=1 if seed % 4 == 3 else COMMAND_VERSION)
    pair.apply(maker.first_command())
    for number in range(SEED_COMMANDS):
        pair.tell(maker)
        pair.apply(maker.command(dice))
        pair.ask(dice)
        pair.drop(dice)
        if (number + seed) % 12 == 0:
            pair.restore()
    pair.ask_everything()
    pair.check_replay(dice)
    pair.check_snapshots()
    pair.check_fork(dice)
    assert pair.counts["segments dropped"] > 0
    return pair.counts


@pytest.mark.fast
@pytest.mark.parametrize("seed", FRESH_SEEDS or SEEDS[-1:])
def test_a_run_of_commands_is_answered_as_the_model_answers_it(seed: int) -> None:
    assert counts_of_run(seed)["transfer created"] > 0


def test_freezes_of_one_direction_are_answered_as_the_model_answers_them() -> None:
    assert counts_of_run(109)["transfer debit_account_frozen"] > 0


@pytest.mark.long
def test_the_runs_reach_every_result() -> None:
    """One test, because each worker that got a part of it would play all the runs."""
    runs = [counts_of_run(seed) for seed in SEEDS]
    counts = sum(runs, Counter())

    assert all(run["transfer created"] for run in runs)
    results = [f"{kind} {result.name.lower()}" for kind, enum in ENUMS.items() for result in enum]
    assert [result for result in results if not counts[result]] == []
    assert counts["transfer created"] > sum(counts.values()) // 5
