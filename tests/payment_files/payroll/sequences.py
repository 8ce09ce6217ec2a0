"""Random months in the life of a payroll clerk, with far more mishaps than in life, judged against what is owed.

    python -m tests.payment_files.payroll.sequences [--way WAY] [--count N] [--seed N]

This plays fresh sequences for each way of paying (clerk.py), and exits with 1 if a promise is broken:

- A clerk who gives ids or a key, or keeps one file under the period's name, pays nobody twice.
- A clerk who gives only the period's name pays a debt twice only after its amount has changed, as the manual warns.
- With all of these, no debt stays unpaid in silence, unless it is one of two equal debts.
- A clerk who gives none of these pays twice in no more sequences than with release 0.11.0.
"""

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from tests.payment_files.payroll.bank import Kill, Phase, stand_ins
from tests.payment_files.payroll.clerk import Clerk, Task, Way
from tests.payment_files.payroll.firm import Firm, Habits, Trouble
from tests.releases.table import PRESENT, Release, unpack

PROMISED_WAYS = [way for way in Way if way is not Way.UNNAMED]
# The release with which the guessing was frozen.
FROZEN = Release("cf39f39")

# These lie around the six and the 90 days for which `pay` compares files.
GAPS_DAYS = (0, 0, 1, 2, 3, 5, 7, 10, 20, 40, 100)
KILLS = [Kill(Phase.SET_UP, 2), Kill(Phase.SET_UP, 3), *(Kill(Phase.SENDING, count) for count in (0, 1, 1, 2, 3))]
FIRST_TASKS = [*[Task.WHOLE] * 8, Task.IN_TWO_FILES, Task.TWICE_AT_ONCE]
LATER_TASKS = [
    *[Task.RERUN] * 3,
    *[Task.WHOLE] * 4,
    *[Task.ONLY_THE_REST] * 3,
    Task.IN_TWO_FILES,
    Task.MERGE_THE_LAST_TWO,
    Task.TWICE_AT_ONCE,
]


class Dice(random.Random):
    """What a sequence does depends only on its seed, and never on the answers of `pay`."""

    def happens(self, probability):
        return self.random() < probability

    def pick(self):
        """Return a number that chooses an employee. Every size of staff divides its range."""
        return self.randrange(120)


async def _pay(dice, clerk, months_back, task, *, is_renamed):
    kill = dice.choice(KILLS)
    order = dice.randrange(1, 99)
    is_sorted = dice.happens(0.3)
    is_killed = dice.happens(0.25)
    await clerk.pay_month(months_back, task, is_renamed, order if is_sorted else 0, kill if is_killed else None)


async def _come_back_later(dice, firm, clerk):
    months_back = int(dice.happens(0.15))
    firm.wait(dice.choice(GAPS_DAYS))
    if dice.happens(0.6):
        firm.fix_troubles()
    wage_pick = dice.pick()
    if dice.happens(0.12):
        firm.change_wage(months_back, wage_pick)
    debt_pick = dice.pick()
    is_twin = dice.happens(0.3)
    if dice.happens(0.2):
        firm.owe_more(months_back, debt_pick, is_twin)
    task = dice.choice(LATER_TASKS)
    is_new_file = task in (Task.ONLY_THE_REST, Task.MERGE_THE_LAST_TWO)
    await _pay(dice, clerk, months_back, task, is_renamed=dice.happens(0.8 if is_new_file else 0.4))


async def _live(dice, firm, clerk):
    for _ in range(dice.choice((1, 2, 2, 3))):
        troubles = [trouble for trouble in Trouble if dice.happens(0.2)]
        firm.begin_month([(trouble, dice.pick()) for trouble in troubles])
        await _pay(dice, clerk, 0, dice.choice(FIRST_TASKS), is_renamed=False)
        for _ in range(dice.randint(0, 4)):
            await _come_back_later(dice, firm, clerk)
    firm.wait(dice.choice(GAPS_DAYS))
    firm.fix_troubles()
    await clerk.close_the_books()


class Tally(NamedTuple):
    """What some sequences came to."""

    # The seeds of the sequences with a double payment, and of those with one for a debt whose amount never changed.
    paid_twice: list[int]
    paid_twice_unchanged: list[int]
    # The seeds of the sequences in which a debt without a twin was left unpaid in silence.
    left_unpaid: list[int]
    debt_count: int
    payment_count: int
    question_count: int

    def seeds_against_promise(self, way):
        return self.left_unpaid + (self.paid_twice_unchanged if way is Way.NAMED else self.paid_twice)


def play(seed, way, *, is_trusting=False):
    """Return the firm and the clerk at the end of one sequence."""
    dice = Dice(seed)
    firm = Firm(Habits(dice.choice((3, 6, 12, 40)), dice.happens(0.5), dice.happens(0.5), dice.happens(0.5)))
    with tempfile.TemporaryDirectory() as folder, stand_ins():
        clerk = Clerk(firm, way, Path(folder), is_trusting=is_trusting)
        asyncio.run(_live(dice, firm, clerk))
    return firm, clerk


def tally(seeds, way, *, is_trusting=False):
    paid_twice = []
    paid_twice_unchanged = []
    left_unpaid = []
    debt_count = payment_count = question_count = 0
    for seed in seeds:
        firm, clerk = play(seed, way, is_trusting=is_trusting)
        if firm.double_count:
            paid_twice.append(seed)
        if firm.has_paid_an_unchanged_debt_twice:
            paid_twice_unchanged.append(seed)
        if not all(map(firm.has_twins, firm.silently_unpaid())):
            left_unpaid.append(seed)
        debt_count += len(firm.debts)
        payment_count += firm.payment_count
        question_count += clerk.question_count
    return Tally(paid_twice, paid_twice_unchanged, left_unpaid, debt_count, payment_count, question_count)


def tally_of_frozen_release(seeds):
    """Play the sequences of the clerk who gives no name with the code of that release."""
    with tempfile.TemporaryDirectory() as folder:
        environment = unpack(FROZEN, Path(folder)).environment
        environment["PYTHONPATH"] += f"{os.pathsep}{PRESENT.root}"
        command = [sys.executable, "-m", __spec__.name, "--json", f"--seed={seeds.start}", f"--count={len(seeds)}"]
        done = subprocess.run(command, env=os.environ | environment, stdout=subprocess.PIPE, check=True)
    return Tally(*json.loads(done.stdout))


def _judge(seeds, way):
    """Print what the sequences came to, and return whether the promises hold."""
    found = tally(seeds, way)
    sys.stdout.write(f"{way.value}, from seed {seeds.start}: {found}\n")
    if way is not Way.UNNAMED:
        return not found.seeds_against_promise(way)
    before = tally_of_frozen_release(seeds)
    sys.stdout.write(f"{len(found.paid_twice)} sequences pay twice, and {len(before.paid_twice)} with 0.11.0\n")
    return len(found.paid_twice) <= len(before.paid_twice)


def main():
    parser = argparse.ArgumentParser(description="Fresh sequences of a payroll clerk.")
    parser.add_argument("--way", choices=[way.value for way in Way], help="play only this way of paying")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="the seed of the first sequence")
    parser.add_argument("--count", type=int, default=500, help="with 1, tell all that happens in the sequence")
    parser.add_argument("--json", action="store_true", help="only print the tally of the clerk who gives no name")
    given = parser.parse_args()
    seeds = range(given.seed, given.seed + given.count)
    if given.json:
        json.dump(tally(seeds, Way.UNNAMED), sys.stdout)
        return
    ways = [Way(given.way)] if given.way else list(Way)
    if given.count == 1:
        for way in ways:
            sys.stdout.write("\n".join([*play(given.seed, way)[0].diary, ""]))
    verdicts = [_judge(seeds, way) for way in ways]
    if not all(verdicts):
        sys.exit("A promise is broken. To see a sequence, give its --way and --seed, and --count 1.")
    sys.stdout.write(f"{len(seeds) * len(ways)} stories, all just\n")


if __name__ == "__main__":
    main()
