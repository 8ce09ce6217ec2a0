"""Runs the simulator on many seeds for `raftpay sim`, either in this process or in child processes on all cores.

Each child runs `python -m raftpay_lab.sim.seed_search`, and writes its `SeedTally` to stdout as one JSON document.
"""

import gc
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from typing import Final

import msgspec

from raftpay_lab.sim.simulation import SimOutcome, SimPlan, simulate
from raftpay_lab.sim.trace import RunCounts

FAILURES_KEPT: Final = 20


class FailedSeed(msgspec.Struct):
    """A seed whose run violated a property, with the command line that reproduces the run."""

    seed: int
    violation: str
    what: str
    command: str


class SeedTally(msgspec.Struct):
    """The combined results of many simulator runs."""

    seeds: int = 0
    failed: int = 0
    simulated_s: float = 0.0
    # The CPU time of the processes that ran the seeds.
    cpu_s: float = 0.0
    counts: RunCounts = msgspec.field(default_factory=RunCounts)
    # The smallest number of answered requests in any single run, or `sys.maxsize` before the first run.
    answered_min: int = sys.maxsize
    # The number of runs in which every request was answered.
    fully_answered: int = 0
    # The longest time that any run took to recover after its last fault.
    recovery_max_s: float = 0.0
    # Counts the faults by kind and by the victim's role, with keys such as "kill leader".
    faults: dict[str, int] = {}
    # The first FAILURES_KEPT failed runs. `failed` counts all of them.
    failures: list[FailedSeed] = []

    def add(self, outcome: SimOutcome) -> None:
        plan = outcome.plan
        hits = {f"{kind} {role}": hits for (kind, role), hits in outcome.coverage.items()}
        self.merge(
            SeedTally(
                seeds=1,
                failed=int(bool(outcome.violation)),
                simulated_s=outcome.simulated_s,
                counts=outcome.counts,
                answered_min=outcome.answered,
                # Besides the planned requests, a run opens the accounts and makes one payment after the faults. A run
                # with a fleet of clients is never counted, because the fleet takes the place of the planned requests.
                fully_answered=int(not plan.has_fleet and outcome.answered >= plan.requests + 2),
                recovery_max_s=outcome.recovery_s,
                faults=hits,
                failures=[FailedSeed(plan.seed, outcome.violation, outcome.what, plan.command())]
                if outcome.violation
                else [],
            )
        )

    def merge(self, other: SeedTally) -> None:
        for name in ("seeds", "failed", "simulated_s", "cpu_s", "fully_answered"):
            setattr(self, name, getattr(self, name) + getattr(other, name))
        self.counts.add(other.counts)
        self.answered_min = min(self.answered_min, other.answered_min)
        self.recovery_max_s = max(self.recovery_max_s, other.recovery_max_s)
        self.faults = dict(Counter(self.faults) + Counter(other.faults))
        self.failures = (self.failures + other.failures)[:FAILURES_KEPT]

    @property
    def seeds_per_minute(self) -> float:
        """Return how many seeds one core runs per minute."""
        return 60 * self.seeds / self.cpu_s if self.cpu_s else 0.0


def search(
    seeds: Iterator[int], like: SimPlan, *, until_s: float = float("inf"), report: Callable[[SimOutcome], None]
) -> SeedTally:
    """Run the plan `like` once per seed, and pass each outcome to `report`. Stop at the monotonic time `until_s`."""
    tally = SeedTally()
    began_s = time.process_time()
    with _manual_garbage_collection():
        for seed in seeds:
            outcome = simulate(replace(like, seed=seed))
            tally.add(outcome)
            report(outcome)
            gc.collect()  # Free the run's thousands of reference cycles now, because automatic collection is off.
            if time.monotonic() >= until_s:
                break
    tally.cpu_s = time.process_time() - began_s
    return tally


def soak(like: SimPlan, *, seconds: float, jobs: int, report: Callable[[str], None]) -> SeedTally:
    """Run seeds from `like.seed` upwards in `jobs` child processes for `seconds`. Report any crash to `report`."""
    children = []
    for job_number in range(jobs):
        # Python's -P keeps the current folder out of the child's import path. Each child takes every `jobs`-th seed.
        command = [
            *(
                sys.executable,
                "-P",
                "-m",
                "raftpay_lab.sim.seed_search",
                str(like.seed + job_number),
                str(jobs),
                str(seconds),
            ),
            msgspec.json.encode(like).decode(),
        ]
        children.append(subprocess.Popen(command, stdout=subprocess.PIPE))
    tally = SeedTally()
    for child in children:
        out, _ = child.communicate()
        if child.returncode != 0:
            report(f"a child process ended with {child.returncode}")
            tally.failed += 1
            continue
        tally.merge(msgspec.json.decode(out, type=SeedTally))
    return tally


def cores() -> int:
    """Return the number of processor cores that this process may use."""
    return os.process_cpu_count() or 1


@contextmanager
def _manual_garbage_collection() -> Iterator[None]:
    """Turn off automatic garbage collection, and freeze existing objects so that collecting after each run is fast."""
    is_collecting = gc.isenabled()
    gc.disable()
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()
        if is_collecting:
            gc.enable()


def main(arguments: Sequence[str]) -> None:
    """Run as a child process of `soak`, and report each failure on stderr at once.

    The arguments are the first seed, the step between seeds, the duration in seconds, and the plan as JSON.
    """
    first = int(arguments[0])
    step = int(arguments[1])
    seconds = float(arguments[2])
    like = msgspec.json.decode(arguments[3], type=SimPlan)

    def report(outcome: SimOutcome) -> None:
        if outcome.violation:
            sys.stderr.write(f"FAILED {outcome.plan.command()}\n  {outcome.violation}: {outcome.what}\n")
            sys.stderr.flush()

    tally = search(count(first, step), like, until_s=time.monotonic() + seconds, report=report)
    sys.stdout.buffer.write(msgspec.json.encode(tally))


if __name__ == "__main__":
    main(sys.argv[1:])
