"""Makes the simulated wall clocks go wrong, and checks that commands still get timestamps close to the true time.

At any moment, a majority of the clocks is correct to within RIGHT_S. The other clocks may show any time, and jump while
their nodes run.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from raftpay.lab.sim.trace import SimTrace

RIGHT_S: Final = 0.3
# This allows for drift: monotonic clocks are off by up to 3%, and a reading of a peer's clock may be seconds old.
DRIFT_S: Final = 0.7
# A delayed follower or message can make a new leader's timestamps lag by up to this much.
LATE_S: Final = 8.0
# A wrong clock is off by about one of these amounts. A machine without a clock battery starts in 1970, or worse.
SIZES_S: Final = (0.001, 2.0, 20.0, 3600.0, 86_400.0 * 365, 86_400.0 * 365 * 400)
_time_of: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


# A leader that is cut off right after reading a wrong clock believes it for this long, until the leader steps down.
BELIEVED_S: Final = 2.0


class HasWallClock(Protocol):
    """The attributes of a `SimNode` that the clock faults and checks use."""

    name: str
    wall_offset_ns: int
    clock_right_s: float
    clock_error_max_s: float


def begin(rng: random.Random, seed: int, members: Sequence[HasWallClock]) -> None:
    """Give each node a slightly different but correct clock, and choose the configured limit of clock error."""
    error_max_s = random.Random(f"clocks {seed}").choice([3.0, 10.0])
    for member in members:
        member.clock_error_max_s = error_max_s
        member.wall_offset_ns = int(rng.uniform(-RIGHT_S, RIGHT_S) * 1e9)


def set_wrong(
    members: Sequence[HasWallClock], member: HasWallClock, rng: random.Random, now_s: Callable[[], float]
) -> Callable[[], None] | None:
    """Set one node's clock wrong and return a function that fixes it, or return None if too many clocks are wrong.

    Only a run with five nodes may have two wrong clocks, because in runs with four or six the membership changes.
    """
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
    """Check that a proposed command's timestamp is close to the true time, whatever the leader's clock shows.

    This ensures that a hold expires at most `clock_error_max_s` too early. A leader that was suspended may lag by the
    length of the suspend, until its followers report their clocks again.
    """
    ahead_s = (_time_of.decode(memoryview(payload)[1:])[0] - now_ns) / 1e9
    reach_s = member.clock_error_max_s / 2 + RIGHT_S + DRIFT_S
    if not -reach_s - LATE_S - suspended_s <= ahead_s <= reach_s:
        raise trace.violated("time is the cluster's", f"{member.name} gives a command a time {ahead_s:.1f} s ahead")
