"""Release 0.13.0 pays files on its own nodes. The present release then opens their data, and gets the corrections."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftpay import Client
from tests.campaigns.releases.operations import bootstrap
from tests.payment_files.iso20022.messages import Payment, pain001, statuses
from tests.releases.table import DEADLINE_S, PRESENT, RELEASES, Nodes, unpack

(V0_13,) = (release for release in RELEASES if release.version == "0.13.0")
PAYEES = ["ann", "bob", "cho", "dia"]
TABLE = "id,debit_account,credit_account,amount,currency\ninv-1,firm,cho,10.00,EUR\n{},firm,dia,10.00,EUR\n"


@pytest.fixture
def nodes(processes, earlier_releases, tmp_path: Path) -> Iterator[Nodes]:
    nodes = Nodes(tmp_path / "ledger")
    yield nodes
    nodes.kill_all()


def order(message_id: str, *payees: str) -> bytes:
    return pain001(*(Payment("NOTPROVIDED", payee, debtor="firm") for payee in payees), message_id=message_id)


def received(nodes: Nodes) -> list[int]:
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        return [account.balance for account in client.lookup_accounts(PAYEES)]


def test_neither_a_corrected_order_nor_a_repaired_id_pays_twice(nodes: Nodes, tmp_path: Path) -> None:
    old, folder = unpack(V0_13, tmp_path / "old"), nodes.directory
    (folder / "accounts.csv").write_text("id,currency\n" + "".join(f"{name},EUR\n" for name in ("firm", *PAYEES)))
    (folder / "first.xml").write_bytes(order("W-1", "ann", "bbo"))
    (folder / "list.csv").write_text(TABLE.format("#N/A"))
    bootstrap(V0_13, old, nodes)
    old.run(folder, ["must", "account load accounts.csv", "pay list.csv --run june"], ["commands", ["pay first.xml"]])
    for name in nodes.names:
        nodes.stop_node(name)
    nodes.run(PRESENT)
    nodes.wait_ready(timeout_s=DEADLINE_S)
    assert received(nodes) == [1000, 0, 1000, 1000]

    (folder / "second.xml").write_bytes(order("W-2", "ann", "bob"))
    (folder / "list.csv").write_text(TABLE.format("inv-2"))
    (answers,) = PRESENT.run(folder, ["commands", ["pay second.xml", "pay list.csv --run june"]])

    assert statuses((folder / "second.pain.002.xml").read_bytes()) == ["PART", "RJCT NARR", "ACSC"]
    assert "a file that paid dia under an error" in answers["pay list.csv --run june"]["said"]
    assert received(nodes) == [1000] * 4
