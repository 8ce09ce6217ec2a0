"""Random months in the life of a payroll clerk, judged against what is owed. A seed decides everything.

    python -m tests.payment_files.payroll.sequences [--seed N] [--count N] [--way WAY] [--show]

With ids, the employee's number or a row's number as key, she must pay nobody twice. With the payee's account as key
she may, if an account changes.
Without options, this plays 500 fresh sequences in each way.
"""

import argparse
import asyncio
import inspect
import random
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

from tests.payment_files.payroll.bank import Kill, Phase, stand_ins
from tests.payment_files.payroll.clerk import Clerk, Export, Slip, Way
from tests.payment_files.payroll.firm import Firm, Habits, Trouble

EXACT_WAYS = (Way.IDS, Way.EMPLOYEE, Way.ROW_NUMBER)
_GAPS_DAYS = (0, 0, 1, 2, 3, 5, 7, 10, 20, 40, 100)
_KILLS = [Kill(Phase.SET_UP, 1), Kill(Phase.SET_UP, 2), *(Kill(Phase.SENDING, count) for count in (0, 1, 1, 2, 3))]
_FIRST_EXPORTS = {Export.WHOLE: 8, Export.IN_HALVES: 1, Export.TWO_AT_ONCE: 1}
_LATER_EXPORTS = dict.fromkeys(Export, 1) | {Export.AGAIN: 3, Export.WHOLE: 4, Export.UNPAID_LINES: 3}


def _events(dice):
    """Yield the events of a sequence, each as the name of a method of Firm or Clerk and its arguments."""

    def happens(share):
        return dice.random() < share

    def pay(back, weights, renamed_share):
        (export,) = dice.choices(list(weights), list(weights.values()))
        order = dice.randrange(1, 99) if happens(0.3) else 0
        return "pay", back, export, happens(renamed_share), order, dice.choice(_KILLS) if happens(0.25) else None

    for _ in range(dice.choice((1, 2, 2, 3))):
        yield "new_month", [(trouble, dice.randrange(120)) for trouble in Trouble if happens(0.2)]
        if happens(0.08):
            yield "slip", Slip.LAST_MONTHS_NAME
        yield pay(0, _FIRST_EXPORTS, 0)
        for _ in range(dice.randint(0, 4)):
            back = int(happens(0.15))
            yield "wait", dice.choice(_GAPS_DAYS)
            shares = {
                ("fix",): 0.6,
                ("change_amount", back, dice.randrange(120)): 0.12,
                ("add_debt", back, dice.randrange(120), happens(0.3)): 0.2,
                ("change_account", back, dice.randrange(120)): 0.08,
                ("hire", back, dice.randrange(120)): 0.25,
                ("reword", back): 0.08,
                ("change_payer", back): 0.08,
                ("slip", Slip.MISSPELT_NAME): 0.08,
            }
            yield from (event for event, share in shares.items() if happens(share))
            yield pay(back, _LATER_EXPORTS, 0.5)
    yield "wait", dice.choice(_GAPS_DAYS)
    yield ("close",)


async def _play(seed, way):
    dice = random.Random(seed)
    firm = Firm(Habits(dice.choice((3, 6, 12, 40)), *(dice.random() < 0.5 for _ in range(3))))
    with tempfile.TemporaryDirectory() as folder:
        clerk = Clerk(firm, way, Path(folder))
        for name, *arguments in _events(dice):
            clerk.log.append(f"# {name} {arguments}")
            result = getattr(firm if hasattr(firm, name) else clerk, name)(*arguments)
            if inspect.isawaitable(result):
                await result
    return firm.judge(), clerk


@dataclass
class Tally:
    """The lists have the seeds of the sequences in which that happened. firm.py explains the words."""

    debt_count: int = 0
    refusal_count: int = 0
    twice: list = field(default_factory=list)
    missed: list = field(default_factory=list)
    stuck: list = field(default_factory=list)


def tally(seeds, way, *, shows=False):
    result = Tally()
    with stand_ins(), asyncio.Runner() as runner:
        for seed in seeds:
            verdict, clerk = runner.run(_play(seed, way))
            result.debt_count += verdict.owed
            result.refusal_count += clerk.refusal_count
            for fault in ("twice", "missed", "stuck"):
                if getattr(verdict, fault):
                    getattr(result, fault).append(seed)
            if shows:
                sys.stdout.write("\n".join([*clerk.log, f"{verdict}\n"]))
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=int(time.time()), help="the first seed")
    parser.add_argument("--count", type=int, default=500)
    parser.add_argument("--way", choices=[way.name for way in Way])
    parser.add_argument("--show", action="store_true", help="print every command")
    given = parser.parse_args()
    is_wrong = False
    for way in [Way[given.way]] if given.way else Way:
        result = tally(range(given.seed, given.seed + given.count), way, shows=given.show)
        sys.stdout.write(f"{way.name}, {given.count} sequences from seed {given.seed}: {result}\n")
        is_wrong |= way in EXACT_WAYS and bool(result.twice)
    return int(is_wrong)


if __name__ == "__main__":
    sys.exit(main())
