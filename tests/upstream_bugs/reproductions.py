"""Stock PySyncObj breaks, an exhibit a defect. `make museum` runs them; the ordinary run does not, for stock is pinned.

The test files beside it hold our half of each: that the remedy holds in the same situation.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.upstream_bugs.upstream import DONE

UPSTREAM = Path(__file__).parent / "upstream"
ROOT = UPSTREAM.parent.parent.parent
DEADLINE_S = 60
# The names of the exhibits of each hall, read from its source: it must not be imported where raftpay is.
EXHIBITS = {
    hall.stem: re.findall(r"^def ((?:[sd]\d+|open)_\w+)\(\) -> None:$", hall.read_text(), re.MULTILINE)
    for hall in sorted(UPSTREAM.glob("[a-z]*.py"))
    if hall.stem != "lab"
}


@pytest.mark.parametrize(("hall", "exhibit"), [(hall, exhibit) for hall in EXHIBITS for exhibit in EXHIBITS[hall]])
def test_stock_breaks(hall: str, exhibit: str, tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}

    shown = subprocess.run(
        [sys.executable, "-m", "tests.upstream_bugs.upstream", hall, exhibit],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )

    assert (shown.returncode, shown.stdout.splitlines()[-1:]) == (0, [DONE]), shown.stdout + shown.stderr
