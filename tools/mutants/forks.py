"""Runs collected tests in a fork of pytest's process, with changed code in the loaded functions. It needs Linux.

Source files never change, so a test that only reads them cannot notice a mutant.
"""

import contextlib
import gc
import importlib
import importlib.util
import marshal
import os
import signal
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from itertools import zip_longest
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType
from typing import NamedTuple

import pytest

from tools.mutants.results import Run

POLL_S = 0.2
TEARDOWN_S = 10.0
# Python loads bytecode with this header without comparing it with the source (PEP 552).
UNCHECKED_HEADER = importlib.util.MAGIC_NUMBER + (1).to_bytes(4, "little") + bytes(8)


class Limit(NamedTuple):
    """A test is stopped, and counts as failed, when it has computed or slept for this long."""

    cpu_s: float
    sleep_s: float

    @classmethod
    def after(cls, usual: Run) -> Limit:
        return cls(cpu_s=1 + 3 * usual.cpu_s, sleep_s=3 + 3 * usual.wall_s)


WITHOUT_MUTANT = Limit(cpu_s=150.0, sleep_s=300.0)
# For a test that has not been timed yet. If that is too short, the test is timed and gets another try.
FIRST_GUESS = Limit(cpu_s=5.0, sleep_s=15.0)


class Forks:
    def __init__(self, files: Sequence[str], probe_count: int) -> None:
        self._reached = bytearray(probe_count)
        self._functions: dict[str, list[FunctionType]] = {}
        for file in files:
            module = importlib.import_module(file.removesuffix(".py").removesuffix("/__init__").replace("/", "."))
            assert module.__file__ == os.path.abspath(file), f"{module.__file__} was imported instead of its copy"
            vars(module)["REACHED"] = self._reached
            self._functions[module.__file__] = []
        gc.unfreeze()
        for found in gc.get_objects():
            # An inner function gets its code from the outer one.
            if type(found) is FunctionType and "<" not in found.__code__.co_qualname:
                self._functions.get(found.__code__.co_filename, []).append(found)
        gc.freeze()

    def run(self, modules: Sequence[CodeType], limits: Mapping[pytest.Item, Limit]) -> list[Run]:
        """Run each test of `limits` with the code of these modules, up to the first that fails."""
        reader, writer = Pipe(duplex=False)
        pid = os.fork()
        if pid == 0:
            try:
                os.setpgid(0, 0)
                self._run_here(modules, list(limits), writer)
            except Exception:  # noqa: BLE001 - the fork must not return into its parent's code
                traceback.print_exc()
            finally:
                os._exit(0)
        writer.close()
        runs = []
        try:
            reader.recv()  # If the code could not be put in place, this raises EOFError, and no test gets the credit.
            for limit in limits.values():
                runs.append(_wait_for_run(pid, reader, limit))
                if not runs[-1].has_passed:
                    break
            reader.poll(TEARDOWN_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            reader.close()
        return runs

    def _run_here(self, modules: Sequence[CodeType], tests: Sequence[pytest.Item], writer: Connection) -> None:
        for module in modules:
            codes = {(code.co_qualname, code.co_firstlineno): code for code in _codes_in(module)}
            for function in self._functions[module.co_filename]:
                function.__code__ = codes[function.__code__.co_qualname, function.__code__.co_firstlineno]
        writer.send("ready")
        session = tests[0].session
        try:
            for test, following in zip_longest(tests, tests[1:]):
                self._reached[:] = bytes(len(self._reached))
                cpu_s = time.process_time()
                wall_s = time.monotonic()
                test.ihook.pytest_runtest_protocol(item=test, nextitem=following)
                reached = bytes(self._reached).rstrip(b"\0")
                writer.send(
                    Run(not session.testsfailed, time.process_time() - cpu_s, time.monotonic() - wall_s, reached)
                )
                if session.testsfailed:
                    break
        finally:
            session._setupstate.teardown_exact(None)


@contextlib.contextmanager
def as_bytecode(modules: Sequence[CodeType]) -> Iterator[None]:
    """Let the processes that a test starts import these modules."""
    paths = [Path(importlib.util.cache_from_source(module.co_filename)) for module in modules]
    for path, module in zip(paths, modules, strict=True):
        path.write_bytes(UNCHECKED_HEADER + marshal.dumps(module))
    try:
        yield
    finally:
        for path in paths:
            path.unlink()


def _codes_in(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _codes_in(constant)


def _wait_for_run(pid: int, reader: Connection, limit: Limit) -> Run:
    """Return the next test's result. Time in which the fork waits for a processor or a disk does not count."""
    _, cpu_before_s = _state_and_cpu_s(pid)
    slept_s = 0.0
    while not reader.poll(POLL_S):
        state, cpu_s = _state_and_cpu_s(pid)
        if state == "S":
            slept_s += POLL_S
        if cpu_s - cpu_before_s > limit.cpu_s or slept_s > limit.sleep_s:
            os.kill(pid, signal.SIGINT)
            return Run(has_passed=False)
    try:
        run: Run = reader.recv()
    except EOFError:
        return Run(has_passed=False)
    return run


def _state_and_cpu_s(pid: int) -> tuple[str, float]:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return fields[0], (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
