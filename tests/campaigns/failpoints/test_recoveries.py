"""Some of the steps at which `make faults` kills restores and a forced recovery."""

import subprocess
import sys

from tests.campaigns.failpoints.cluster import ROOT


def test_no_node_starts_with_part_of_the_ledger_wherever_a_recovery_is_killed(full_drill) -> None:
    command = [sys.executable, "-m", "tests.campaigns.failpoints.recoveries", "--every", "50"]

    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)

    assert ended.returncode == 0, ended.stderr
