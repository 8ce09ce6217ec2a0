"""The runs of both_ways.py give the results, digests, snapshots and sealed files that release 0.12.0 gave.

Each line of recorded/run_SEED.txt is `shortened` from a line that `both_ways.py --uncompressed --play SEED` printed
with that release's raftpay on the path, and `is_row_major=True` given to its `encode_lookup`. If both_ways.py comes to
make other commands, record them with that release again, never with the code under test.
"""

import os
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from raftpay.support import native

pytestmark = pytest.mark.usefixtures("processes")

ROOT = Path(__file__).resolve().parents[3]
# Between them they seal segments of three sizes, have both makers of commands, and number rows past 2^31 and 2^32.
SEEDS = (24, *(pytest.param(seed, marks=pytest.mark.long) for seed in (2, 12, 13)))


def shortened(line: str) -> str:
    """A release may change what queries report, so those lines keep only their kind."""
    kind = line.split()[0]
    return kind if kind == "queried" else f"{kind} {sha256(line.encode()).hexdigest()[:8]}"


@pytest.mark.parametrize("pure", ["", "1"], ids=["compiled", "Python"])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_run_stores_and_answers_what_was_recorded(seed: int, pure: str) -> None:
    if not pure and not native.IS_COMPILED:
        pytest.skip("needs the compiled ledger")
    recorded = (ROOT / f"tests/core/ledger/recorded/run_{seed}.txt").read_text().splitlines()
    command = [sys.executable, "-m", "tests.core.ledger.both_ways", "--uncompressed", "--play", str(seed)]
    command += ["--version", "7"]  # The last whose rules for these commands are those of 0.12.0.

    played = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"RAFTPAY_PURE": pure}, text=True)

    assert {line.split()[0] for line in recorded} >= {"applied", "sealed", "snapshot"}
    for number, (found, expected) in enumerate(zip(played.splitlines(), recorded, strict=True), start=1):
        assert shortened(found) == expected, f"line {number} differs"
