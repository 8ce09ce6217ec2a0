"""Makes the simulated wall clocks go wrong, and checks that commands still get timestamps close to the true time.

At any moment, a majority of the clocks is correct to within RIGHT_S. The other clocks may show any time, and jump while
their nodes run.

simulation.py calls `begin`, the `clock` fault calls `set_wrong`, and a simulated leader calls `check` as it proposes.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import msgspec

from raftpay_lab.sim.trace import SimTrace

RIGHT_S: Final = 0.3
# The timestamp check tolerates this much extra error from clock drift. Monotonic clocks run up to 3% fast or slow, and
# a node's last reading of a peer's clock may be seconds old.
DRIFT_S: Final = 0.7
# The timestamp check lets a timestamp lag by this much more, because slow followers or messages can hold back the time
# of a new leader.
LATE_S: Final = 8.0
# A wrong clock is off by about one of these amounts. The largest cover machines that boot in 1970 or at a random date.
SIZES_S: Final = (0.001, 2.0, 20.0, 3600.0, 86_400.0 * 365, 86_400.0 * 365 * 400)
# After its version byte, a command is a msgpack pair of its timestamp and its requests.
_command_decoder: Final = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])


# A corrected clock still counts as wrong for this long, because a leader that read the wrong time and was then cut off
# keeps using that time until it steps down.
BELIEVED_S: Final = 2.0


class HasWallClock(Protocol):
    """The attributes of a `SimNode` that the clock faults and checks use."""

    name: str
    # How far the wall clock is ahead of the true time.
    wall_offset_ns: int
    # The simulated time at which the wall clock was last corrected.
    clock_right_s: float
    # The node's setting `[clocks] error_max_s`.
    clock_error_max_s: float


def begin(rng: random.Random, seed: int, members: Sequence[HasWallClock]) -> None:
    """Start each node's wall clock within RIGHT_S of the true time, and draw the run's `clock_error_max_s` setting."""
    error_max_s = random.Random(f"clocks {seed}").choice([3.0, 10.0])
    for member in members:
        member.clock_error_max_s = error_max_s
        member.wall_offset_ns = int(rng.uniform(-RIGHT_S, RIGHT_S) * 1e9)


def set_wrong(
    members: Sequence[HasWallClock],
    member: HasWallClock,
    rng: random.Random,
    now_s: Callable[[], float],
    *,
    spares: int,
) -> Callable[[], None] | None:
    """Set one node's clock wrong and return a function that corrects it. Return None if too many clocks are wrong.

    Two clocks may be wrong at once only if `members` has five nodes and the number of `spares` is 0. A list of four or
    six includes a node that may be added later, so the membership can change during the run.
    """
    wrong = {member.name} | {
        other.name
        for other in members
        if abs(other.wall_offset_ns) > RIGHT_S * 1e9 or now_s() < other.clock_right_s + BELIEVED_S
    }
    if len(wrong) > (2 if len(members) == 5 and not spares else 1):
        return None
    size_s = rng.choice(SIZES_S)
    member.wall_offset_ns = int(rng.choice([-1, 1]) * rng.uniform(size_s / 2, size_s) * 1e9)

    def set_right() -> None:
        member.wall_offset_ns = 0
        member.clock_right_s = now_s()

    return set_right


def check(trace: SimTrace, member: HasWallClock, payload: bytes, now_ns: int, *, suspended_s: float) -> None:
    """Check that a proposed command's timestamp is close to the true time, whatever the leader's clock shows.

    Timestamps decide when holds expire, so this ensures that no hold expires more than `clock_error_max_s` early. A
    leader's timestamps may also lag by `suspended_s`, the time for which its machine was frozen.
    """
    ahead_s = (_command_decoder.decode(memoryview(payload)[1:])[0] - now_ns) / 1e9
    tolerance_s = member.clock_error_max_s / 2 + RIGHT_S + DRIFT_S
    if not -tolerance_s - LATE_S - suspended_s <= ahead_s <= tolerance_s:
        raise trace.violated("time is the cluster's", f"{member.name} gives a command a time {ahead_s:.1f} s ahead")
