"""Corrupts a balance in one node's memory, and checks that it is noticed.

The balance belongs to an account that clients open but never query: what the node answers until it stops is not judged.
Called by faults.py and run.py.
"""

import random
from collections import Counter
from collections.abc import Sized
from typing import Final

from raftpay.sim.node import SimNode

# Without other faults, no node answers from wrong books for longer. Time in which nobody is answered does not count:
# nobody pays, or the leader is in doubt because the correct, up-to-date nodes are not a majority. Nor does time in
# which the node is behind: it has no new entry to compare at.
DETECTION_S_MAX: Final = 2.5
# How often to check whether anybody was answered: as often as payers start something.
POLL_S: Final = 0.25
IMPOSSIBLE_ALTERATIONS: Final = {("alter", role) for role in ("leader", "candidate", "down")}


def corrupt_balance(member: SimNode, rng: random.Random, struck: Counter[tuple[str, str]], under_way: Sized) -> bool:
    """Flip a bit of a balance; returns whether there was one. Never on a leader: nobody may take a snapshot of it.

    struck, under_way: the faults so far.
    """
    process = member.process
    # A state that it backed up before it stopped would have to be removed by hand.
    if process is None or member.role != "follower" or member.is_damaged or member.world.site.is_used:
        return False
    accounts = process.replica.ledger._tables.accounts
    rows = [row for row, account_id in enumerate(accounts.ids) if account_id.startswith("x")]
    if not rows:
        return False
    member.altered_row = rng.choice(rows)
    accounts.credits_posted[member.altered_row] ^= 1 << rng.randrange(40)
    member.is_threatened = True
    before, schedule, history = struck.total(), member.world.schedule, member.world.history

    def look(floor: int, answered_s: float) -> None:
        is_alone = struck.total() == before + 1 and not under_way
        if member.process is not process or not is_altered(member) or not is_alone:
            return
        if history.floor > floor and process.replica.ledger.time >= floor:
            answered_s += POLL_S
        if answered_s >= DETECTION_S_MAX:
            raise member.world.invariants.trace.violated(
                "a diverged ledger is noticed",
                f"{member.name} has answered for {DETECTION_S_MAX} s from a corrupt balance",
            )
        schedule.after(POLL_S, look, history.floor, answered_s)

    if not under_way:
        schedule.after(POLL_S, look, history.floor, 0.0)
    return True


def is_altered(member: SimNode) -> bool:
    """Whether a node runs with such a balance, from this life or from a snapshot taken in an earlier one."""
    process, row = member.process, member.altered_row
    if row is None or process is None or not process.is_open:
        return False
    balances = process.replica.ledger._tables.accounts.credits_posted
    return row < len(balances) and balances[row] != 0
