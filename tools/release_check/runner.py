"""Runs steps side by side on two cores, and keeps the result and the log of each for one commit."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

CORES = 2
PASSED = "passed"
NOT_RUN = "not run"
# How long an interrupted step has to stop its nodes.
STOP_TIMEOUT_S = 30
POLL_S = 0.05

Counts = dict[str, int | float]


@dataclass(frozen=True)
class Step:
    name: str
    # For the shell.
    command: str
    # What it usually takes. After five times as long it has failed.
    minutes: float
    # Reads what was checked from the output. Raises ValueError.
    read: Callable[[str], Counts] = lambda _: {}
    cores: int = 1
    # These must have passed first. If one of them runs again, this step's result is forgotten.
    after: tuple[str, ...] = ()


class Result(msgspec.Struct, frozen=True):
    # PASSED, NOT_RUN, or what went wrong.
    verdict: str
    seconds: float = 0.0
    counts: Counts = {}


def clean_commit(root: Path) -> str | None:
    """Returns the commit that is checked out, or None if a file differs from it or a Python file is not in it."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=root, text=True).strip()

    is_dirty = git("status", "--porcelain", "--untracked-files=no") or git("status", "--porcelain", "*.py")
    return None if is_dirty else git("rev-parse", "HEAD")


class Results:
    """The folder of results and logs. What it has of another commit, or of a tree with changes, does not count."""

    def __init__(self, folder: Path, commit: str | None) -> None:
        self.folder = folder
        self.commit = commit
        self._stamp = folder / "commit"
        self._is_current = self._stamp.exists() and self._stamp.read_text() == commit

    def prepare(self) -> None:
        """Empties the folder unless it is of this commit."""
        if self.folder.exists() and not self._is_current:
            shutil.rmtree(self.folder)
        self.folder.mkdir(exist_ok=True)
        self._stamp.write_text(self.commit or "")
        self._is_current = True

    def of(self, name: str) -> Result:
        if not self._is_current:
            return Result(NOT_RUN)
        try:
            return msgspec.json.decode(self._path(name).read_bytes(), type=Result)
        except FileNotFoundError, msgspec.DecodeError:
            return Result(NOT_RUN)

    def has_passed(self, name: str) -> bool:
        return self.of(name).verdict == PASSED

    def keep(self, name: str, result: Result) -> None:
        self._path(name).write_bytes(msgspec.json.encode(result))

    def forget(self, name: str) -> None:
        self._path(name).unlink(missing_ok=True)

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _path(self, name: str) -> Path:
        return self.folder / f"{name}.json"


class RunningStep:
    def __init__(self, step: Step, root: Path, log: Path) -> None:
        self.step = step
        self._log = log
        self._began_s = time.monotonic()
        with log.open("wb") as file:
            self._process = subprocess.Popen(
                step.command, shell=True, cwd=root, stdin=subprocess.DEVNULL, stdout=file, stderr=file, process_group=0
            )

    def try_result(self) -> Result | None:
        """Returns None while it runs."""
        seconds = time.monotonic() - self._began_s
        code = self._process.poll()
        if code is None and seconds < 5 * 60 * self.step.minutes:
            return None
        self.stop()
        if code is None:
            return Result("timed out", seconds)
        try:
            counts = self.step.read(self._log.read_text(errors="replace"))
        except ValueError as error:
            return Result(f"exit code {code}" if code else f"no count: {error}", seconds)
        return Result(f"exit code {code}" if code else PASSED, seconds, counts)

    def stop(self) -> None:
        """Also ends what the step has left behind."""
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(self._process.pid, signal.SIGINT)
            self._process.wait(STOP_TIMEOUT_S)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


def steps_to_run(steps: Sequence[Step], chosen: Sequence[str], results: Results) -> list[Step]:
    """Returns the chosen steps and what they still need; if none is chosen, all that have not passed."""
    names = set(chosen) or {step.name for step in steps if not results.has_passed(step.name)}
    for step in reversed(steps):
        if step.name in names:
            names |= {name for name in step.after if not results.has_passed(name)}
    outdated = set(names)
    for step in steps:
        if step.name in outdated or outdated.intersection(step.after):
            outdated.add(step.name)
            results.forget(step.name)
    return [step for step in steps if step.name in (names if chosen else outdated)]


def run(steps: Sequence[Step], chosen: Sequence[str], root: Path, results: Results, say: Callable[[str], None]) -> None:
    """Starts the steps in order as cores become free. A step must stand behind those that it needs."""
    results.prepare()
    waiting = steps_to_run(steps, chosen, results)
    running: list[RunningStep] = []
    try:
        while True:
            for step in list(waiting):
                missing = {name for name in step.after if not results.has_passed(name)}
                if missing - {one.name for one in waiting} - {one.step.name for one in running}:
                    waiting.remove(step)
                elif step.cores + sum(one.step.cores for one in running) > CORES:
                    break
                elif not missing:
                    say(f"{step.name}: started, about {step.minutes:g} min: {step.command}")
                    running.append(RunningStep(step, root, results.log(step.name)))
                    waiting.remove(step)
            if not running:
                return
            ended, result = first_to_end(running)
            running.remove(ended)
            if results.commit and clean_commit(root) != results.commit:
                result = Result("the tree has changed", result.seconds)
                waiting.clear()
            results.keep(ended.step.name, result)
            say(f"{ended.step.name}: {result.verdict}, after {result.seconds / 60:.1f} min")
    finally:
        for one in running:
            one.stop()


def first_to_end(running: Sequence[RunningStep]) -> tuple[RunningStep, Result]:
    while True:
        for one in running:
            if result := one.try_result():
                return one, result
        time.sleep(POLL_S)
