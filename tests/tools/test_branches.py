"""The probes, held against coverage.py, and in processes that are killed."""

import os
import signal
import subprocess
import sys

import pytest

from tools.branches.__main__ import PACKAGES, ROOT
from tools.branches.measurement import Measurement
from tools.branches.probes import Kind, ProbeList, python_with_probes

RULES = '''"""Rules."""
from __future__ import annotations
def sign(number):
    """The sign."""
    if number < 0:
        return -1
    elif number == 0:
        return 0
    return 1
def first(numbers):
    for number in numbers:
        while number > 5:
            number -= 1
        return number
def kind(value):
    match value:
        case int() if value:
            return "number"
        case str():
            return "text"
        case _:
            try:
                return len(value)
            except TypeError:
                return None
def unused():
    return 0
'''
CALLS = "from bank.rules import *; print(sign(0), first([7]), kind(1), kind([]), sign.__doc__, flush=True)"


def missed_by_a_killed_process(root, source, calls, printed):
    (root / "bank").mkdir()
    (root / "bank/__init__.py").touch()
    (root / "bank/rules.py").write_text(source)
    measurement = Measurement(root, root / "measurement")
    measurement.prepare(["bank"])
    command = [sys.executable, "-c", f"{calls}; import os; os.kill(os.getpid(), 9)"]

    ended = subprocess.run(command, cwd=root, env=os.environ | measurement.environment, capture_output=True, text=True)

    assert (ended.returncode, ended.stdout, ended.stderr) == (-signal.SIGKILL, printed, "")
    return sorted((probe.line, probe.kind.name) for probe, is_reached in measurement.read().items() if not is_reached)


@pytest.mark.usefixtures("processes")
def test_a_killed_process_has_missed_the_branches_that_coverage_py_finds(tmp_path):
    missed = missed_by_a_killed_process(tmp_path, RULES, CALLS, "0 5 number 0 The sign.\n")

    assert missed == [(5, "TRUE"), (7, "FALSE"), (11, "FINISHED"), (19, "TRUE"), (24, "CAUGHT"), (26, "CALLED")]
    traced = f"""if True:
        import coverage
        with (measured := coverage.Coverage(branch=True, data_file=None)).collect():
            {CALLS}
        print([line for line, (ways, taken) in sorted(measured.branch_stats("bank/rules.py").items()) if taken < ways])
    """
    printed = subprocess.check_output([sys.executable, "-c", traced], cwd=tmp_path, text=True)
    assert printed.splitlines()[-1] == str([line for line, kind in missed if Kind[kind].is_branch])


@pytest.mark.usefixtures("processes")
def test_probes_still_work_while_python_shuts_down(tmp_path):
    (tmp_path / "bank").mkdir()
    (tmp_path / "bank/rules.py").write_text("class Last:\n    def __del__(self):\n        pass\n")
    measurement = Measurement(tmp_path, tmp_path / "measurement")
    measurement.prepare(["bank"])
    command = [sys.executable, "-c", "from bank.rules import Last; last = Last()"]

    subprocess.run(command, cwd=tmp_path, env=os.environ | measurement.environment, check=True)

    assert list(measurement.read().values()) == [True]


@pytest.mark.long
def test_each_branch_that_coverage_py_knows_in_the_core_has_a_probe(request):
    import coverage  # noqa: PLC0415  `make test` does not install it

    reference = coverage.Coverage(branch=True, data_file=None)
    request.addfinalizer(lambda: reference.get_data().close(force=True))
    reference.get_data().add_arcs({})
    assert [package for package in PACKAGES if not any((ROOT / package).rglob("*.py"))] == []
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        probes = ProbeList()
        python_with_probes(path.read_text(), path.name, probes, path)

        lines = path.read_text().splitlines()
        # To coverage.py a class whose body is on the same line has two ways on.
        expected = {line for line in reference.branch_stats(str(path)) if not lines[line - 1].startswith("class ")}
        assert {probe.line for probe in probes if probe.kind.is_branch} == expected, path
