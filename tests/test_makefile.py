"""What the Makefile lists, and which of its targets compile."""

import re
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("processes")

ROOT = Path(__file__).resolve().parent.parent
TARGETS = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)


def make(*arguments):
    return subprocess.run(["make", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout


def compiles(target):
    return "python hatch_build.py" in make("--dry-run", "--always-make", target)


def test_help_describes_every_target_once_and_begins_with_the_demo():
    listed = re.findall(r"^  ([a-z-]+) +\w", make("help"), re.MULTILINE)

    assert listed[0] == "demo"
    assert sorted(listed) == sorted(TARGETS)


def test_the_demo_does_not_wait_for_the_compiler():
    assert not compiles("demo")


@pytest.mark.parametrize("target", ["compile", *(name for name in TARGETS if name.startswith(("bench", "test")))])
def test_benchmarks_and_tests_compile_the_ledger_first(target):
    assert compiles(target)
