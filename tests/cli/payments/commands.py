"""Runs the command line against the shared cluster."""

import json
from typing import Any

from click.testing import CliRunner, Result

from raftpay.client import new_id
from raftpay_cli.exits import ExitCode
from raftpay_cli.root import root


def raftpay(*words: str) -> Result:
    return CliRunner().invoke(root, words)


def answer(*words: str) -> Any:
    """The JSON of a command that is expected to end with 0."""
    done = raftpay("--json", *words)
    assert done.exit_code == ExitCode.OK, done.stderr
    return json.loads(done.stdout)


def open_account(currency: str = "EUR", *options: str) -> str:
    account_id = f"account:{new_id()}"
    assert answer("account", "create", account_id, currency, *options)["result"] == "created"
    return account_id
