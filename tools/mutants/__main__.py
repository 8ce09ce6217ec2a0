"""Measures how many bugs that nobody chose the tests catch. Run it in the root of a clone, which it copies.

    python -m tools.mutants --draw 200
    python -m tools.mutants raftpay/recovery/backup raftpay/recovery/failover --draw 50
    python -m tools.mutants raftpay/core/raft/log.py --tests tests/core/raft

Each mutant first meets the fast tests that are likeliest to kill it, for three seconds of processor time. The survivors
then meet the whole fast tier in groups, and those of a draw the medium tier too. A group that fails is halved until one
mutant is left. One survivor can hide another, which lowers the count.

A kill takes a test that fails with the mutant, passes without it, and fails with it again. A test that ever fails
without a mutant loses all its kills. A test also fails if it computes for three times as long as without a mutant plus
a second, or sleeps for three times as long plus three. Waiting for a processor does not count. A medium test is first
stopped after 5 s of computing or 15 s of sleep, and is then timed and tried again.

A second run gives the survivors only the tests that are new to them. A change to a function or to a test's file
withdraws its results.

mutmut cannot do this job: it deletes no statements, and skips properties.
"""

import argparse
import compileall
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import hypothesis
import pytest

from tools.mutants.pool import Mutant, mutants_of
from tools.mutants.results import Results
from tools.mutants.search import Search

# All that holds or guards money. A folder stands for all Python files below it.
SOURCES = (
    "raftpay/core/raft/engine.py",
    "raftpay/core/raft/log.py",
    "raftpay/core/raft/rules/*.py",
    "raftpay/core/storage/journal*.py",
    "raftpay/core/storage/hard_state.py",
    "raftpay/core/ledger/apply",
    "raftpay/core/ledger/rules/*.py",
    "raftpay/core/ledger/tables",
    "raftpay/core/ledger/items.py",
    "raftpay/core/ledger/receipt_encoder.py",
    "raftpay/core/ledger/row_arithmetic.py",
    "raftpay/client/retries.py",
    "raftpay/client/in_doubt.py",
    "raftpay/client/connections/batchers.py",
    "raftpay/outbox",
    "raftpay/model/lost_requests.py",
    "raftpay/recovery/backup",
    "raftpay/recovery/failover",
    "raftpay/core/history",
    "raftpay/recovery/reconcile",
    "raftpay/core/replica",
    "raftpay/server",
    "raftpay/gateway/authentication.py",
)
TIERS = ("fast", "medium")


@dataclass(eq=False)
class Plugin:
    """Takes the place of pytest's loop over the collected tests."""

    options: argparse.Namespace

    def pytest_sessionstart(self) -> None:
        """A failure must repeat, and need not be shrunk."""
        phases = [hypothesis.Phase.explicit, hypothesis.Phase.generate]
        hypothesis.settings.register_profile(
            "mutants", hypothesis.settings(), phases=phases, derandomize=True, database=None
        )
        hypothesis.settings.load_profile("mutants")

    def pytest_report_teststatus(self) -> tuple[str, str, str]:
        """Print nothing for a test."""
        return "", "", ""

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        options = self.options
        pool, mutants = pool_and_chosen(options)
        search = Search(pool, options.in_copy, session.items, options.results)
        try:
            if options.in_copy == "fast":
                search.record()
                search.try_each(mutants, options.seconds)
            search.try_together(mutants)
        finally:
            search.save()
        return True


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "files", nargs="*", type=os.path.relpath, help="files or folders (default: all that holds or guards money)"
    )
    parser.add_argument("--draw", type=int, metavar="N", help="take N of their mutants at random, instead of all")
    parser.add_argument("--seed", help="of the draw (default: the commit)")
    parser.add_argument("--fast-only", action="store_true", help="end a draw before the medium tier")
    parser.add_argument("--tests", nargs="+", type=os.path.relpath, default=["tests"], help="folders or files")
    parser.add_argument("--seconds", type=float, default=3.0, help="of processor time for a mutant alone (default: 3)")
    parser.add_argument("--results", type=Path, help="the file that keeps them (default: one in mutants-out/)")
    parser.add_argument("--report", action="store_true", help="only print the results so far")
    parser.add_argument("--in-copy", choices=TIERS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    for file in options.files:
        if file.startswith(".") or not python_files([file]):
            parser.error(f"found no Python file at {file} below this folder; expected a path like {SOURCES[0]}")
    if options.draw is not None and options.draw < 1:
        parser.error(f"--draw is {options.draw}; expected at least 1")
    if options.draw and options.seed is None:
        options.seed = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)[:8]  # noqa: S607
    if options.results is None:
        options.results = Path("mutants-out", f"draw-{options.seed}.msgpack" if options.draw else "all.msgpack")
    return options


def python_files(patterns: Iterable[str]) -> list[str]:
    paths = [path for pattern in patterns for path in Path().glob(pattern)]
    paths += [file for path in paths for file in path.rglob("*.py")]
    return sorted({str(path) for path in paths if path.suffix == ".py"})


def pool_and_chosen(options: argparse.Namespace) -> tuple[list[Mutant], list[Mutant]]:
    """The pool has all mutants of the chosen ones' functions. Each test's path through it is recorded."""
    mutants = [mutant for file in python_files(options.files or SOURCES) for mutant in mutants_of(file)]
    if not mutants:
        sys.exit("Found nothing to mutate. Run this in the root of a clone, and name files that have functions.")
    if not options.draw:
        return mutants, mutants
    chosen = random.Random(options.seed).sample(mutants, min(options.draw, len(mutants)))
    functions = {(mutant.file, mutant.function) for mutant in chosen}
    return [mutant for mutant in mutants if (mutant.file, mutant.function) in functions], chosen


def run_in_copy(options: argparse.Namespace, tiers: tuple[str, ...]) -> None:
    options.results.parent.mkdir(parents=True, exist_ok=True)
    for folder in ("raftpay", "raftpay_lab", "tests"):
        compileall.compile_dir(folder, quiet=2)  # Otherwise each copy would compile them again.
    with tempfile.TemporaryDirectory() as scratch:
        os.chmod(scratch, 0o755)  # noqa: S103 - some tests act as another user
        tree = Path(scratch, "tree")
        shutil.copytree(".", tree, symlinks=True, ignore=shutil.ignore_patterns(".venv*", ".git", ".*_cache", "*-out"))
        (tree / ".venv").symlink_to(sys.prefix)
        environment = os.environ | {
            "PYTHONPATH": f"{tree}:{tree / 'cli'}",
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": "",
            "PYTHONHASHSEED": "0",
            "RAFTPAY_PURE": "1",  # A mutant takes the place of a function's bytecode, which an extension lacks.
            "TMPDIR": scratch,
        }
        command = [sys.executable, "-m", "tools.mutants", *sys.argv[1:]]
        command += [f"--seed={options.seed}", f"--results={options.results.resolve()}"]
        for tier in tiers:
            if code := subprocess.call([*command, f"--in-copy={tier}"], cwd=tree, env=environment):
                sys.exit(f"pytest ended with exit code {code} in the {tier} tier.")


def report(mutants: list[Mutant], results: Results, tiers: tuple[str, ...]) -> None:
    for test in sorted(results.unreliable):
        print(f"not counted, because it has failed without a mutant: {test}")
    for mutant in sorted(mutants, key=lambda mutant: (mutant.file, mutant.line)):
        if mutant.key in results.survived:
            print(f"survived {len(results.survived[mutant.key])} tests: {mutant}")
    for package in sorted({mutant.package for mutant in mutants}):
        own = [mutant for mutant in mutants if mutant.package == package]
        untried = {mutant.key for mutant in own} - results.kills.keys() - results.survived.keys()
        print(f"{package}: {', '.join(tallies(own, results, tiers))}, {len(untried)} not tried")
    print(*tallies(mutants, results, tiers), sep="\n")


def tallies(mutants: list[Mutant], results: Results, tiers: tuple[str, ...]) -> Iterator[str]:
    kills = [results.kills[mutant.key] for mutant in mutants if mutant.key in results.kills]
    count = 0
    for tier in tiers:
        count += sum(kill.tier == tier for kill in kills)
        yield f"{count} of {len(mutants)} killed after the {tier} tier ({count / len(mutants):.0%})"


def main() -> None:
    options = parse_options()
    if options.in_copy:
        arguments = [f"--tier={options.in_copy}", f"--basetemp={tempfile.gettempdir()}/pytest", *options.tests]
        sys.exit(pytest.main([*arguments, "-qq", "--assert=plain", "--tb=native"], [Plugin(options)]))
    _, mutants = pool_and_chosen(options)
    tiers = TIERS if options.draw and not options.fast_only else TIERS[:1]
    if not options.report:
        run_in_copy(options, tiers)
    report(mutants, Results.load(options.results), tiers)
    print(f"This took {sum(os.times()[:4]):.0f} s of processor time. The results are in {options.results}.")


if __name__ == "__main__":
    main()
