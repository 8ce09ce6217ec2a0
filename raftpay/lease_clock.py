"""The clock for leases, and for anything else that must expire on time even if the machine was not running.

The monotonic clock stops while a machine is suspended. CLOCK_BOOTTIME counts a suspend, but may stop while a hypervisor
pauses a virtual machine; then the only trace of the pause is a forward step of the wall clock. This clock counts both.

It runs ahead when somebody sets the wall clock forward, which only ends a lease early. Code that waits for another
machine's lease to end must err in the other direction, so it uses the monotonic clock.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

# Smaller differences between the two clocks are noise from reading them one after the other.
_STEP_NS_MIN: Final = 10_000_000
# macOS has no CLOCK_BOOTTIME, but its CLOCK_MONOTONIC counts sleep.
_BOOT_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class LeaseClock:
    """A clock that counts the time since boot plus every forward step of the wall clock. It never goes back."""

    def __init__(self, boot_ns: Callable[[], int], wall_ns: Callable[[], int]) -> None:
        self._boot_ns, self._wall_ns = boot_ns, wall_ns
        # This is how far the wall clock was ahead of the boot clock after the wall clock's last step.
        self._offset_ns = wall_ns() - boot_ns()
        self._steps_ns = 0

    def now_s(self) -> float:
        # Read the wall clock first, so that a delay between the two readings cannot look like a forward step.
        wall_ns, boot_ns = self._wall_ns(), self._boot_ns()
        step_ns = wall_ns - boot_ns - self._offset_ns
        if step_ns > _STEP_NS_MIN:
            self._offset_ns += step_ns
            self._steps_ns += step_ns
        elif step_ns < -_STEP_NS_MIN:
            # Read the wall clock again, to tell a clock that was set back from a delay between the two readings.
            self._offset_ns = min(self._offset_ns, self._wall_ns() - boot_ns)
        return (boot_ns + self._steps_ns) / 1e9


def system_lease_clock() -> LeaseClock:
    """Return a new clock for use by one thread. Readings of different instances cannot be compared."""
    return LeaseClock(partial(time.clock_gettime_ns, _BOOT_CLOCK), time.time_ns)
