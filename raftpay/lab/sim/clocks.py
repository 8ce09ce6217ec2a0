"""The wall clocks of the simulated machines: how they go wrong, and which times commands may have nevertheless.

At any moment the clocks of a majority are right within RIGHT_S. The others show anything, and jump while their nodes
run. Called by simulation.py, faults.py and node.py.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from raftpay.lab.sim.trace import SimTrace

RIGHT_S: Final = 0.3
# These machines' monotonic clocks drift by 3 %, and a reading of another's clock may be seconds old.
DRIFT_S: Final = 0.7
# A delayed follower or message may make the time late from which a new leader continues.
LATE_S: Final = 8.0
# How far a clock may be off: a machine without a battery starts in 1970, and there are worse.
SIZES_S: Final = (0.001, 2.0, 20.0, 3600.0, 86_400.0 * 365, 86_400.0 * 365 * 400)
_time_of: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


# A leader that is cut off right after it read a wrong clock believes it until it steps down.
BELIEVED_S: Final = 2.0


class HasWallClock(Protocol):
    """The part of a SimNode that is needed here."""

    name: str
    wall_offset_ns: int
    clock_right_s: float
    clock_error_max_s: float


def begin(rng: random.Random, seed: int, members: Sequence[HasWallClock]) -> None:
    """Set clocks that are right but differ, and how far they are trusted."""
    error_max_s = random.Random(f"clocks {seed}").choice([3.0, 10.0])
    for member in members:
        member.clock_error_max_s = error_max_s
        member.wall_offset_ns = int(rng.uniform(-RIGHT_S, RIGHT_S) * 1e9)


def set_wrong(
    members: Sequence[HasWallClock], member: HasWallClock, rng: random.Random, now_s: Callable[[], float]
) -> Callable[[], None] | None:
    """Set one clock wrong if a majority stays right; returns what corrects it. Runs of 4 and 6 nodes change members."""
    wrong = {member.name} | {
        other.name
        for other in members
        if abs(other.wall_offset_ns) > RIGHT_S * 1e9 or now_s() < other.clock_right_s + BELIEVED_S
    }
    if len(wrong) > (2 if len(members) == 5 else 1):
        return None
    size_s = rng.choice(SIZES_S)
    member.wall_offset_ns = int(rng.choice([-1, 1]) * rng.uniform(size_s / 2, size_s) * 1e9)

    def set_right() -> None:
        member.wall_offset_ns, member.clock_right_s = 0, now_s()

    return set_right


def check(trace: SimTrace, member: HasWallClock, payload: bytes, now_ns: int, *, suspended_s: float) -> None:
    """A proposed command has a time close to the true one, whatever its leader's clock shows.

    So a hold, which starts and ends at such times, ends too early by clock_error_max_s at most. A leader that has
    been suspended may be late by that time, until its followers have reported their clocks again.
    """
    ahead_s = (_time_of.decode(memoryview(payload)[1:])[0] - now_ns) / 1e9
    reach_s = member.clock_error_max_s / 2 + RIGHT_S + DRIFT_S
    if not -reach_s - LATE_S - suspended_s <= ahead_s <= reach_s:
        raise trace.violated("time is the cluster's", f"{member.name} gives a command a time {ahead_s:.1f} s ahead")
