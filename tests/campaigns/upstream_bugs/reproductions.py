"""Runs the reproduction of each bug in unmodified PySyncObj. `make upstream-bugs` does that, and no tier does, because
the version is pinned.

The test files in this folder check that raftpay's safeguard holds in the same situations.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.upstream_bugs.upstream import DONE

UPSTREAM = Path(__file__).parent / "upstream"
ROOT = UPSTREAM.parents[3]
DEADLINE_S = 60
# The names of each module's reproductions. They are read from its source, which must not be imported beside raftpay.
REPRODUCTIONS = {
    module.stem: re.findall(r"^def ((?:[sd]\d+|open)_\w+)\(\) -> None:$", module.read_text(), re.MULTILINE)
    for module in sorted(UPSTREAM.glob("[a-z]*.py"))
    if module.stem != "lab"
}


@pytest.mark.parametrize(
    ("module", "reproduction"),
    [(module, reproduction) for module in REPRODUCTIONS for reproduction in REPRODUCTIONS[module]],
)
def test_stock_breaks(processes, module: str, reproduction: str, tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}

    shown = subprocess.run(
        [sys.executable, "-m", "tests.campaigns.upstream_bugs.upstream", module, reproduction],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )

    assert (shown.returncode, shown.stdout.splitlines()[-1:]) == (0, [DONE]), shown.stdout + shown.stderr
