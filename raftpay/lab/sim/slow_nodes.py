"""Nodes that run, but badly, and the rule that leadership does not flap because of them.

No leader steps aside within `APART_S` after it did before, or after another did and has told it.
Called by faults.py and node.py.
"""

import random
from collections.abc import Callable
from typing import Final

from raftpay.lab.sim.network import Network
from raftpay.lab.sim.runtime import NodeLoop, SimScheduler
from raftpay.lab.sim.trace import RunCounts, SimTrace
from raftpay.raft.messages import Ping

KIND: Final = "sick"
# A run is too short for the default.
STEP_ASIDE_S: Final = 2.0
LASTS_S: Final = (3.0, 9.0)
QUOTA_PERIOD_S: Final = 0.1
# A little less than the gap of raft/node_health.py, because clocks drift.
APART_S: Final = 4.5


def starve(schedule: SimScheduler, loop: NodeLoop, rng: random.Random) -> Callable[[], None]:
    """Let a process run for only a part of each period, as a quota does. Returns the cure."""
    stalled_s, is_cured = rng.uniform(0.5, 0.9) * QUOTA_PERIOD_S, False

    def stall() -> None:
        if not is_cured:
            if not (loop.is_paused or loop.busy_s):
                loop.deliver(loop.spend, stalled_s)
            schedule.after(QUOTA_PERIOD_S, stall)

    def cure() -> None:
        nonlocal is_cured
        is_cured = True

    stall()
    return cure


def slow_links(network: Network, name: str, others: list[str], rng: random.Random) -> Callable[[], None]:
    """Delay everything to and from a node. Returns the cure."""
    ways = [way for other in others for way in ((name, other), (other, name))]
    network.slow_ways |= dict.fromkeys(ways, rng.choice([(0.01, 0.012), (0.05, 0.06), (0.1, 0.12)]))

    def cure() -> None:
        for way in ways:
            network.slow_ways.pop(way, None)

    return cure


class StepAsideChecker:
    """When the leaders of one cluster stepped aside, as far as one life of a node has done it or been told."""

    def __init__(self, name: str, trace: SimTrace, counts: RunCounts) -> None:
        self._name, self._trace, self._counts = name, trace, counts
        # The latest time of each node that has.
        self._known_s: dict[str, float] = {}

    def received(self, peer: str, ping: Ping) -> None:
        if ping.health.aside_s is not None:
            # Pings repeat their figures for a second, and may be delayed: the earliest guess at a time is the best.
            at_s, known_s = self._trace.now_s() - ping.health.aside_s, self._known_s.get(peer, float("-inf"))
            self._known_s[peer] = at_s if at_s > known_s + APART_S else min(at_s, known_s)

    def stepping_aside(self) -> None:
        latest_s, name = max(((at_s, name) for name, at_s in self._known_s.items()), default=(float("-inf"), ""))
        now_s = self._trace.now_s()
        self._trace.note("steps aside", self._name)
        if now_s - latest_s < APART_S:
            raise self._trace.violated("no flapping", f"{self._name} steps aside {now_s - latest_s:.3f} s after {name}")
        self._known_s[self._name] = now_s
        self._counts.asides += 1
