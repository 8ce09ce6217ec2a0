"""An office that pays files through a scripted node."""

import csv
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftpay.model import Account, AccountFlag, Command, CreateAccounts, CreateTransfers, Transfer
from raftpay.payment_files.worker_pool import WorkerPool
from raftpay_cli.root import run
from tests.payment_files.scripted_node import Fate, ScriptedNode

HEADER = "debit_account,credit_account,amount,currency,reference\n"
DAY_NS = 24 * 3600 * 10**9


class Office:
    """Somebody who pays files, and what the payees have of it."""

    def __init__(self, node: ScriptedNode, folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.node = node
        self.path = folder / "salaries.csv"
        self._capsys = capsys
        self.said = ""
        limit = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
        names = [Account(name, "EUR") for name in ("firm", "ann", "bob", "cho")]
        self.apply(CreateAccounts([*names, Account("poor", "EUR", flags=limit)]))

    def apply(self, request: CreateAccounts | CreateTransfers) -> None:
        self.node.ledger.apply(Command(self.node.ledger.time + 1, [request]))

    def fund(self) -> None:
        self.apply(CreateTransfers([Transfer(f"fund{self.node.ledger.time}", "firm", "poor", 10**6)]))

    def pay(self, text: str | None = None, *flags: str) -> int:
        """Run the file, with another text if one is given, and keep what is said."""
        if text is not None:
            self.path.write_bytes(text.encode())
        return self.run(["pay", str(self.path), "--deadline", "0.5", *flags])

    def run(self, words: list[str]) -> int:
        code = run(["--address", self.node.address, *words])
        printed = self._capsys.readouterr()
        self.said = " ".join((printed.out + printed.err).split())
        return code

    def has(self, *names: str) -> list[int]:
        """What these accounts were paid, in euros."""
        return [account.credits_posted // 100 for account in self.node.ledger.lookup_accounts(names) if account]

    def report(self) -> list[list[str]]:
        with self.path.with_name("salaries.rejected.csv").open(newline="") as file:
            return list(csv.reader(file))[1:]


@pytest.fixture
def office(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch) -> Iterator[Office]:
    with ScriptedNode() as node:
        # Only the script exhausts a short patience, and not a pause of the machine.
        is_out = WorkerPool._has_timed_out
        monkeypatch.setattr(
            WorkerPool, "_has_timed_out", lambda *given: node.fate is not Fate.ANSWER and is_out(*given)
        )
        yield Office(node, tmp_path, capsys)


def new_run(name, key="line"):
    """The options that begin a run."""
    return ["--run", name, "--new", "--key", key]
