"""An office that pays the same file with an earlier release and with the present code."""

import re
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftpay.ledger import Account, AccountFlag, Command, CreateAccounts, CreateTransfers, Transfer
from raftpay.payment_files.ids import LegacyIds
from raftpay_cli.root import run
from tests.payment_files.scripted_node import ScriptedNode
from tests.payment_files.thread_worker import workers_on_threads


@dataclass
class Office:
    """A ledger, and somebody who pays files into it."""

    node: ScriptedNode
    folder: Path
    capsys: pytest.CaptureFixture[str]
    printed: str = ""
    said: str = ""

    def apply(self, request: CreateAccounts | CreateTransfers) -> None:
        self.node.ledger.apply(Command(max(self.node.ledger.time + 1, time.time_ns()), [request]))

    def pay(self, text: str, options: str = "", *, name: str = "wages.csv", command: str = "pay") -> int:
        """Pay with the present code, from another folder than the old release did."""
        path = self.folder / "elsewhere" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        code = run(["--address", self.node.address, *command.split(), str(path), *shlex.split(options)])
        self.printed, said = self.capsys.readouterr()
        self.said = " ".join((self.printed + said).split())
        return code

    def paid_then(self, text: str, *places: int, name: str = "wages.csv") -> None:
        """As if the old release had sent these lines of a file in whole euros, counted from 0; or all."""
        ids, rows = LegacyIds(name), [line.split(",") for line in text.splitlines()[1:]]
        lines = [Transfer("", debit, credit, 100 * int(amount), currency="EUR") for debit, credit, amount, _ in rows]
        lines = [replace(line, id=ids.id_of(line)) for line in lines]
        self.apply(CreateTransfers([lines[place] for place in places] or lines))

    def rest(self) -> str:
        """The --rest CODE that was offered."""
        return str(re.findall(r"--rest [0-9]+-[0-9a-f]+", self.said)[0])

    def has(self, *names: str) -> list[int]:
        """What these accounts were paid, in minor units."""
        return [account.credits_posted for account in self.node.ledger.lookup_accounts(names) if account]


@pytest.fixture
def office(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Office]:
    with ScriptedNode() as node, workers_on_threads():
        office = Office(node, tmp_path, capsys)
        euros = [Account(name, "EUR") for name in ("firm", "ann", "bob", "cho")]
        poor = Account("poor", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
        office.apply(CreateAccounts([*euros, poor, Account("mine", "BTC"), Account("yours", "BTC")]))
        yield office
