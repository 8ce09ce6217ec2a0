"""Runs `raftpay drill` and returns its report."""

import json
from typing import Any

from click.testing import CliRunner

from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root


def drill(*words: str, expected: ExitCode = ExitCode.OK) -> dict[str, Any]:
    done = CliRunner().invoke(root, ["drill", *words, "--json"])
    assert done.exit_code == expected, done.output
    report: dict[str, Any] = json.loads(done.stdout)
    return report
