"""Searches the tests of one tier for one that kills each mutant."""

import re
import time
import zlib
from collections import Counter
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from types import CodeType

import pytest

from tools.mutants.forks import FIRST_GUESS, WITHOUT_MUTANT, Forks, Limit, as_bytecode
from tools.mutants.pool import Mutant, compile_mutated, compile_probed
from tools.mutants.results import Kill, Results, Run

SAVE_INTERVAL_S = 20.0
# Each group costs a run of the whole tier. A larger one would often fail a test that none of its mutants fails alone.
GROUP_MAX = 70


class Search:
    def __init__(self, pool: Sequence[Mutant], tier: str, tests: Sequence[pytest.Item], path: Path) -> None:
        self._pool = pool
        self._tier = tier
        # A group is halved with the test that failed it. The mutated packages' own tests fail far sooner than a drill.
        packages = {Path(mutant.file).parts[1] for mutant in pool}
        self._collected = sorted(tests, key=lambda test: packages.isdisjoint(Path(test.nodeid).parts[1:2]))
        self._path = path
        self._results = Results.load(path)
        self._saved_s = time.monotonic()
        self._files = sorted({mutant.file for mutant in pool})
        statements = sorted({(mutant.file, mutant.line) for mutant in pool})
        self._probes = {statement: number for number, statement in enumerate(statements)}
        self._forget_what_has_changed()
        self._forks = Forks(self._files, len(self._probes))
        # The run of each test that has failed, alone and without a mutant. It includes fixtures that tests share.
        self._alone: dict[pytest.Item, Run] = {}

    def _forget_what_has_changed(self) -> None:
        results = self._results
        probes_checksum = zlib.crc32(" ".join(mutant.key for mutant in self._pool).encode())
        if probes_checksum != results.probes_checksum:
            results.probes_checksum = probes_checksum
            results.recorded.clear()
        of_file = {path: zlib.crc32(path.read_bytes()) for path in {test.path for test in self._collected}}
        checksums = {test.nodeid: of_file[test.path] for test in self._collected}
        results.forget({test for test, checksum in checksums.items() if results.test_checksums.get(test) != checksum})
        results.test_checksums.update(checksums)

    def save(self) -> None:
        self._results.save(self._path)
        self._saved_s = time.monotonic()

    def record(self) -> None:
        """Note what each test costs, and which statements it reaches in its own process."""
        modules = [compile_probed(file, self._probes) for file in self._files]
        while tests := _of_first_file([test for test in self._tests() if test.nodeid not in self._results.recorded]):
            for test, run in zip(tests, self._forks.run(modules, dict.fromkeys(tests, WITHOUT_MUTANT)), strict=False):
                if run.has_passed:
                    self._results.recorded[test.nodeid] = run
                else:
                    self._distrust(test)

    def try_each(self, mutants: Sequence[Mutant], budget_s: float) -> None:
        """Run each mutant alone against tests that reach it. Those that no run has tried yet come first."""
        for mutant in sorted(self._alive(mutants), key=lambda mutant: mutant.key in self._results.survived):
            self._try([mutant], self._likely_killers(mutant, budget_s))

    def try_together(self, mutants: Sequence[Mutant]) -> None:
        """Run every test, with many survivors at once. One may hide another, which can only lower the count."""
        shuffled = sorted(mutants, key=lambda mutant: zlib.crc32(mutant.key.encode()))
        while left := [mutant for mutant in self._alive(shuffled) if self._untried([mutant])]:
            group = list({(mutant.file, mutant.line): mutant for mutant in left}.values())[:GROUP_MAX]
            while tests := _of_first_file(self._untried(self._alive(group))):
                self._try(self._alive(group), tests)

    def _tests(self) -> list[pytest.Item]:
        return [test for test in self._collected if test.nodeid not in self._results.unreliable]

    def _alive(self, mutants: Sequence[Mutant]) -> list[Mutant]:
        return [mutant for mutant in mutants if mutant.key not in self._results.kills]

    def _untried(self, mutants: Sequence[Mutant]) -> list[pytest.Item]:
        survived = [self._results.survived.setdefault(mutant.key, set()) for mutant in mutants]
        return [test for test in self._tests() if any(test.nodeid not in tests for tests in survived)]

    def _likely_killers(self, mutant: Mutant, budget_s: float) -> list[pytest.Item]:
        """Prefer a test that is cheap, has killed nearby, is named like the code, or takes a new path through it."""
        results = self._results
        neighbours = [other for other in self._pool if other.file == mutant.file]
        probes = [self._probes[other.file, other.line] for other in neighbours]
        of_file = slice(min(probes), max(probes) + 1)
        merit: Counter[str] = Counter()
        for other in neighbours:
            if kill := results.kills.get(other.key):
                merit[kill.test] = max(merit[kill.test], 30 if other.function == mutant.function else 2)
        probe = self._probes[mutant.file, mutant.line]
        tests = [test for test in self._untried([mutant]) if results.recorded[test.nodeid].has_reached(probe)]
        words = _words(f"{Path(mutant.file).stem} {mutant.function} {mutant.old}")
        paths: Counter[bytes] = Counter()
        rank = {}
        for test in sorted(tests, key=lambda test: results.recorded[test.nodeid].cpu_s):
            run = results.recorded[test.nodeid]
            paths[run.reached[of_file]] += 1
            likeness = 2 * len(words & _words(test.path.name)) + len(words & _words(test.name))
            promise = (1 + likeness) ** 2 / paths[run.reached[of_file]] + merit[test.nodeid]
            rank[test] = run.cpu_s / promise
        chosen = []
        for test in sorted(tests, key=rank.__getitem__):
            if budget_s <= 0:
                break
            chosen.append(test)
            budget_s -= results.recorded[test.nodeid].cpu_s
        return chosen

    def _try(self, group: Sequence[Mutant], tests: Sequence[pytest.Item]) -> None:
        """Run the tests up to the first failure, and find out which of the mutants cause it."""
        if not tests:
            return
        modules = [compile_mutated(file, group) for file in {mutant.file for mutant in group}]
        passed = self._count_passes(modules, tests)
        for mutant in group:
            self._results.survived[mutant.key].update(test.nodeid for test in tests[:passed])
        if passed < len(tests):
            self._explain_failure(group, modules, tests[passed])
        if time.monotonic() > self._saved_s + SAVE_INTERVAL_S:
            self.save()

    def _explain_failure(self, group: Sequence[Mutant], modules: Sequence[CodeType], test: pytest.Item) -> None:
        """A kill takes a test that fails with one mutant, then passes without it, and then fails with it again."""
        # A group needs that run only once, to learn after how long a loop can be stopped.
        if (len(group) == 1 or test not in self._alone) and not self._try_without_mutant(test):
            self._distrust(test)
        elif len(group) > 1:
            middle = len(group) // 2
            for half in (group[:middle], group[middle:]):
                if test.nodeid not in self._results.unreliable:
                    self._try(half, [test])
        elif self._count_passes(modules, [test]):
            self._results.survived[group[0].key].add(test.nodeid)
        else:
            self._results.kills[group[0].key] = Kill(self._tier, test.nodeid)
            del self._results.survived[group[0].key]
            print(f"killed: {group[0]}  by {test.nodeid}", flush=True)

    def _count_passes(self, modules: Sequence[CodeType], tests: Sequence[pytest.Item]) -> int:
        with as_bytecode(modules):
            return sum(run.has_passed for run in self._forks.run(modules, {test: self._limit(test) for test in tests}))

    def _try_without_mutant(self, test: pytest.Item) -> bool:
        (self._alone[test],) = self._forks.run([], {test: WITHOUT_MUTANT})
        return self._alone[test].has_passed

    def _limit(self, test: pytest.Item) -> Limit:
        usual = self._alone.get(test) or self._results.recorded.get(test.nodeid)
        return FIRST_GUESS if usual is None else Limit.after(usual)

    def _distrust(self, test: pytest.Item) -> None:
        self._results.forget({test.nodeid})
        self._results.unreliable.add(test.nodeid)


@cache
def _words(text: str) -> frozenset[str]:
    """Return the first four letters of each word, so that "votes" is like "voter"."""
    return frozenset(re.findall("([a-z]{4})[a-z]*", text.lower()))


def _of_first_file(tests: Sequence[pytest.Item]) -> list[pytest.Item]:
    return [test for test in tests if test.path == tests[0].path]
