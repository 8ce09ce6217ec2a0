"""Checks the Promela model of a takeover exhaustively with spin, as it is and with each safeguard taken out."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

MODEL = Path(__file__).with_name("takeover.pml")
PROGRAMS = Path(__file__).parents[3] / ".venv/programs/bin"
# The model is checked in four settings, because all processes at once would give too many states.
LEASES, ARMING, CLOCKS_STOP, MOVED = "LEASES", "ARMING", "CLOCKS_STOP", "MOVED"
# Each removal of a safeguard, with the setting that shows it and a part of the assertion that then fails.
REMOVALS = {
    "NO_GATE": (ARMING, "inherited"),
    "NO_GATE_FOR_LEAVING": (ARMING, "inherited"),
    "NO_LOOK_AFTER_STORE": (ARMING, "inherited"),
    "NO_UNKNOWN": (ARMING, "inherited"),
    "NO_CONTIGUITY": (ARMING, "inherited"),
    "NO_MARKER": (MOVED, "inherited"),
    "NO_FRESH_START": (MOVED, "inherited"),
    "NO_LIST_AFTER_CLAIM": (ARMING, "inherited"),
    "NO_MODE_CHECK": (LEASES, "keeps_lineage"),
    "NO_MARKER_CHECK": (MOVED, "keeps_lineage"),
    "NO_LEASE_WAIT": (LEASES, "lease_left"),
    "NO_LEASE_FROM_START": (LEASES, "lease_left"),
    "NO_SINGLE_CLAIM": (ARMING, "open_count<=1"),
    "NO_ARMING_RECORD": (ARMING, "is_decided"),
}

pytestmark = pytest.mark.usefixtures("outside_programs", "processes")


def violated_assertion(folder, *names):
    """Search all states of the model with these names defined. Return the first assertion that fails, or None."""
    spin = shutil.which("spin", path=f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}")
    assert spin, "spin is missing: run `make .venv/programs`"
    subprocess.run([spin, *(f"-D{name}" for name in names), "-a", MODEL], cwd=folder, check=True)
    subprocess.run(["cc", "-O1", "-w", "-DSAFETY", "-o", "pan", "pan.c"], cwd=folder, check=True)
    # -E allows a process to stop anywhere, as a crash would make it.
    report = subprocess.run(["./pan", "-E", "-w24"], cwd=folder, check=True, capture_output=True, text=True).stdout
    if found := re.search(r"pan:1: assertion violated (.*) \(at depth", report):
        return found[1]
    assert "errors: 0" in report, report
    assert not re.search("too small|not completed", report), report
    return None


@pytest.mark.parametrize("setting", [LEASES, ARMING, CLOCKS_STOP, MOVED])
def test_no_interleaving_loses_a_payment_or_opens_two_ledgers(tmp_path, setting):
    assert violated_assertion(tmp_path, setting) is None


@pytest.mark.parametrize("removal", REMOVALS)
def test_the_model_fails_without_each_safeguard(tmp_path, removal):
    setting, expected = REMOVALS[removal]
    assert expected in (violated_assertion(tmp_path, setting, removal) or "")


def test_every_safeguard_of_the_model_is_taken_out():
    assert set(re.findall(r"\bNO_[A-Z_]+[A-Z]", MODEL.read_text())) == set(REMOVALS)
