"""The links between the nodes: the delay and width of each, drawn from the seed. Called by run.py and network.py.

In half of the runs all nodes are in one room. In the others each pair has a round trip of 1 to 100 ms and a width of 20
Mbit/s to 1 Gbit/s; here a hundredth of that, because entries and snapshots are smaller, too. What the link cannot carry
at once waits in the sender, where heartbeats overtake it, or, in some runs, in the network, where nothing does. At
first the links are so narrow that an entry takes longer than an election timeout.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import combinations
from math import log
from typing import Final

ROUND_TRIP_S: Final = (0.001, 0.1)
MBIT_S: Final = (20.0, 1000.0)
SCALE: Final = 100
# Before the first fault.
NARROW_BYTES_S: Final = (150.0, 600.0)
CALM_S: Final = 3.5


@dataclass(frozen=True, slots=True)
class LinkProfile:
    """One link, the same both ways. is_deep: what is sent waits in the network, in order."""

    round_trip_s: float
    bytes_s: float
    narrow_bytes_s: float
    is_deep: bool

    @property
    def delays_s(self) -> tuple[float, float]:
        """Shortest and longest delay of a packet, one way."""
        return 0.45 * self.round_trip_s, 0.55 * self.round_trip_s


LinkProfiles = dict[tuple[str, str], LinkProfile]


def draw_link_profiles(seed: int, names: Sequence[str]) -> LinkProfiles:
    """The link of each pair of nodes; none if all are in one room."""
    rng = random.Random(f"wires {seed}")
    if rng.random() < 0.5:
        return {}
    is_deep = rng.random() < 0.3
    wires: LinkProfiles = {}
    for a, b in combinations(names, 2):
        wires[a, b] = wires[b, a] = LinkProfile(
            _between(rng, *ROUND_TRIP_S),
            _between(rng, *MBIT_S) * 1e6 / 8 / SCALE,
            _between(rng, *NARROW_BYTES_S),
            is_deep,
        )
    return wires


def _between(rng: random.Random, low: float, high: float) -> float:
    """Every order of magnitude is equally likely."""
    return float(low * 2 ** rng.uniform(0, log(high / low, 2)))
