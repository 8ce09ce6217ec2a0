"""Runs seeds against an engine without one of its safeguards, until the first failure."""

import io
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from types import FrameType
from typing import Final

import pytest

from raftpay_lab.sim.simulation import SimPlan, check_kinds, simulate
from tests.campaigns.mutations.mutant import Mutant
from tests.campaigns.mutations.operators import taken_out

# A run takes a second. One that takes so long does not end: what is without a safeguard may spin.
RUN_CPU_S_MAX: Final = 20.0


class SpinError(BaseException):
    """A run does not end. No Exception: the code under test must not catch it."""


@dataclass(frozen=True, slots=True)
class Found:
    """seeds: run until the first failure, or in all. violation, what: of that failure; "" if there was none.

    whole_fails: how many of them the engine with all safeguards fails too; these are passed over.
    """

    nodes: int
    seeds: int
    cpu_s: float
    violation: str = ""
    what: str = ""
    whole_fails: int = 0

    def describe(self) -> str:
        """What failed, in short; an exception of the code by its own name."""
        if self.violation in ("the engine keeps running", "no exception"):
            return f"{self.violation}: {self.what.split('(')[0]}"
        return self.violation


def search(mutant: Mutant, *, nodes: int, first: int, seeds: int, requests: int = 300) -> Found:
    """Run seeds from `first` on without the safeguard. Raises SafeguardMovedError if the mutation's target is gone."""
    if mutant.scenario_test:
        return _run_scenario(mutant)
    began_s, whole_fails = time.process_time(), 0
    kinds = check_kinds(mutant.faults)
    for count, seed in enumerate(range(first, first + seeds), 1):
        plan = SimPlan(seed, nodes=nodes, requests=requests, kinds=kinds, scenario=mutant.scenario, may_use_cards=False)
        with taken_out(mutant.mutations):
            violation, what = _run(plan)
        if violation and not _run(plan)[0]:
            return Found(nodes, count, time.process_time() - began_s, violation, what, whole_fails)
        whole_fails += bool(violation)
    return Found(nodes, seeds, time.process_time() - began_s, whole_fails=whole_fails)


def _run_scenario(mutant: Mutant) -> Found:
    began_s = time.process_time()
    with taken_out(mutant.mutations), redirect_stdout(io.StringIO()):
        has_failed = pytest.main([mutant.scenario_test, "--exitfirst"]) is pytest.ExitCode.TESTS_FAILED
    return Found(mutant.nodes, 0, time.process_time() - began_s, mutant.scenario_test if has_failed else "")


def control(nodes: int, first: int, seeds: int, requests: int = 300) -> Found:
    """The same seeds with all safeguards in place."""
    began_s = time.process_time()
    failed = sum(bool(_run(SimPlan(seed, nodes=nodes, requests=requests))[0]) for seed in range(first, first + seeds))
    return Found(nodes, seeds, time.process_time() - began_s, whole_fails=failed)


def _run(plan: SimPlan) -> tuple[str, str]:
    try:
        with _bounded():
            outcome = simulate(plan)
    except SpinError as error:
        return "liveness: it spins", str(error)
    return outcome.violation, outcome.what


@contextmanager
def _bounded() -> Iterator[None]:
    def stop(_number: int, _frame: FrameType | None) -> None:
        raise SpinError(f"a run took more than {RUN_CPU_S_MAX} s")

    before = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, RUN_CPU_S_MAX)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
