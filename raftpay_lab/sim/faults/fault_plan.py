"""Draws a run's fault plan from its seed: a list of which faults strike when.

injector.py carries the plan out, and its KINDS describes each kind of fault.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftpay_lab.sim.faults import slow_nodes, volume_faults

# The mean time between two faults within a burst of faults, which is called a storm.
PAUSE_S: Final = 0.45
# The `exile` fault isolates a leader for a time in this range, enough for a new leader to write conflicting entries.
EXILE_S: Final = (0.5, 2.5)
# A fault with this start time strikes after the clients are done, when no load or other fault can hide its effect.
AT_THE_END_S: Final = float("inf")
# The kinds of fault that may strike at the end. A wipe is twice as likely as each of the others.
LAST_KINDS: Final = ("kill", "power", "blackout", "wipe", "wipe")
# Faults come in bursts (storms) that last a time in this range. Most runs have a fault-free lull between two storms, so
# that the cluster commits entries which later faults could lose.
STORM_S: Final = (0.8, 3.0)
LULL_S: Final = (0.5, 2.0)
# This fraction of runs uses only a few kinds of fault, which then strike often and overlap ("swarm testing").
SWARMS: Final = 0.4
SWARM_KINDS_MAX: Final = 5
# In this fraction of runs, data directories are unmounted or replaced by older copies.
VOLUMES_SHARE: Final = 0.35
# In this fraction of runs, nodes are slowed down for longer than a burst of faults lasts.
SICKNESS_SHARE: Final = 0.4
# A run that seals history has one extra wipe of a disk in each of these periods. These faults are numbered from
# _FIRST_REFILL on, so that the run's other faults keep their numbers.
REFILLS_S: Final = ((1.5, 3.0), (3.0, 5.0), (5.0, 8.0))
_FIRST_REFILL: Final = 2000


@dataclass(frozen=True, slots=True)
class Fault:
    """One planned fault, with its kind, its start time and its duration."""

    # Identifies the fault within its run, as for `raftpay sim --only`.
    number: int
    at_s: float
    kind: str
    # The role of the victim: "leader", "follower" or "any".
    whom: str
    lasts_s: float
    # Seeds the random choices that the fault makes when it strikes.
    seed: int

    def __str__(self) -> str:
        when = "at the end" if self.at_s == AT_THE_END_S else f"at {self.at_s:.3f} s"
        return f"#{self.number} {when}: {self.kind} of {self.whom}, {self.lasts_s:.2f} s"


def draw_fault_plan(rng: random.Random, kinds: Sequence[str], *, first_s: float, last_s: float) -> list[Fault]:
    """Draw faults of these kinds between `first_s` and `last_s`. The mix and the rate of faults differ by run."""
    volume_kinds = [kind for kind in kinds if kind in volume_faults.KINDS]
    has_sickness = slow_nodes.KIND in kinds
    kinds = [kind for kind in kinds if kind not in (*volume_faults.KINDS, slow_nodes.KIND)]
    if len(kinds) > SWARM_KINDS_MAX and rng.random() < SWARMS:
        swarm = rng.sample(kinds, rng.randint(1, SWARM_KINDS_MAX))
        kinds = [kind for kind in kinds if kind in swarm]
    weights = [rng.choice([0.2, 1.0, 1.0, 3.0]) for _ in kinds]
    pause_s = PAUSE_S * rng.choice([0.5, 1.0, 2.0])
    has_lulls = rng.random() < 0.9
    storm_end_s = first_s + rng.uniform(*STORM_S) if has_lulls else last_s
    faults: list[Fault] = []
    at_s = first_s
    while kinds and (at_s := at_s + rng.expovariate(1 / pause_s)) < last_s:
        if at_s >= storm_end_s:
            at_s = storm_end_s + rng.uniform(*LULL_S)
            storm_end_s = at_s + rng.uniform(*STORM_S)
        kind = rng.choices(kinds, weights)[0]
        whom = rng.choice(["leader", "leader", "follower", "any"])
        lasts_s = rng.choice([rng.uniform(0.02, 0.3), rng.uniform(0.2, 2.0), rng.uniform(1.0, 7.0)])
        if has_lulls:
            lasts_s = min(lasts_s, storm_end_s - at_s)
        if kind == "exile":
            lasts_s = rng.uniform(*EXILE_S)
            storm_end_s = max(storm_end_s, at_s + lasts_s)
        faults.append(Fault(len(faults), at_s, kind, whom, lasts_s, rng.getrandbits(48)))
    # The empty name is no kind, so it gives a run without a fault at the end.
    last_kind = rng.choice([*LAST_KINDS, ""])
    if last_kind in kinds:
        whom = rng.choice(["leader", "follower", "follower"])
        faults.append(Fault(len(faults), AT_THE_END_S, last_kind, whom, 0.0, rng.getrandbits(48)))
    # Volume faults and slow nodes are drawn last, so that a seed's other faults are the same with and without them.
    # If no other kinds were asked for, they are always drawn.
    if volume_kinds and (not kinds or rng.random() < VOLUMES_SHARE):
        for _ in range(rng.randint(1, 3)):
            at_s = rng.uniform(first_s, last_s - 2.0)
            lasts_s = rng.uniform(0.3, 2.5)
            faults.append(Fault(len(faults), at_s, rng.choice(volume_kinds), "any", lasts_s, rng.getrandbits(48)))
    if has_sickness and (not kinds or rng.random() < SICKNESS_SHARE):
        for _ in range(rng.randint(1, 4)):
            at_s = rng.uniform(first_s, last_s - 5.0)
            lasts_s = rng.uniform(*slow_nodes.LASTS_S)
            whom = rng.choice(["leader", "leader", "any"])
            faults.append(Fault(len(faults), at_s, slow_nodes.KIND, whom, lasts_s, rng.getrandbits(48)))
    return faults


def draw_refills(seed: int, *, first_s: float) -> list[Fault]:
    """Draw short outages after which a node comes back with an empty disk, at times when there is history to fetch."""
    rng = random.Random(f"refills {seed}")
    return [
        Fault(number, first_s + rng.uniform(*times_s), "wipe", "any", 0.05, rng.getrandbits(48))
        for number, times_s in enumerate(REFILLS_S, _FIRST_REFILL)
    ]
