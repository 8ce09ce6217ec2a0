"""The upgrade of a ledger whose accounts fill a table file: pinned, rolled back, and then finished."""

from pathlib import Path

import pytest

from raftpay import Account, Client, Transfer
from tests.campaigns.releases.operations import CodeOf, MakeNodes, bootstrap, command, restore, wait_backed_up
from tests.releases.table import DEADLINE_S, PRESENT, RELEASES, Nodes

pytestmark = pytest.mark.usefixtures("earlier_releases")

ACCOUNTS = 66_000
SAMPLE = [f"c{number}" for number in range(0, ACCOUNTS, 997)]


def fill(nodes: Nodes) -> None:
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        for first in range(0, ACCOUNTS, 6000):
            numbers = range(first, first + 6000)
            opened = [Account(f"c{n}", "EUR", reference=f"customer {n}", metadata={"n": str(n)}) for n in numbers]
            assert client.create_accounts(opened).are_ok


def pay(nodes: Nodes, prefix: str, count: int) -> list[object]:
    """Pay, and return some of the accounts."""
    with Client(nodes.addresses, deadline_s=DEADLINE_S) as client:
        payments = [Transfer(f"{prefix}{n}", "c0", f"c{n + 1}", 5, reference="x" * 100) for n in range(count)]
        assert not payments or client.create_transfers(payments).are_ok
        return [*client.lookup_accounts(SAMPLE)]


def table_files(nodes: Nodes) -> list[Path]:
    return sorted(nodes.directory.glob("*/tables/*.details"))


def test_table_files_appear_only_once_the_upgrade_is_finished_and_the_old_release_then_refuses_them(
    code_of: CodeOf, make_nodes: MakeNodes, tmp_path: Path
) -> None:
    (tmp_path / "backup").mkdir()
    target = (tmp_path / "backup").as_uri()
    (release,) = (one for one in RELEASES if one.hold == "0.4.0")
    old = code_of(release)
    nodes = make_nodes("ledger", f'[backup]\ntarget = "{target}"\n[snapshot]\nlog_bytes_max = 1048576\n')
    bootstrap(release, old, nodes)
    fill(nodes)

    for number, (code, hold) in enumerate([(PRESENT, release.hold), (old, ""), (PRESENT, release.hold)]):
        for name in nodes.names:
            nodes.stop_node(name)
            nodes.run(code, name, hold=hold)
            assert command(nodes, f"node ready --name {name}") == 0
            # This compares the digests of old and new nodes.
            assert name != "n1" or command(nodes, "check") == 0
        # These payments make every node take a snapshot.
        pay(nodes, f"round{number}-", 8000)
    assert table_files(nodes) == []

    assert command(nodes, "upgrade finish --yes") == 0
    stored = pay(nodes, "finished-", 10)
    nodes.wait(lambda: len(table_files(nodes)) == 3 or None, DEADLINE_S, "not every node has stored its accounts")
    assert len({path.name for path in table_files(nodes)}) == 1
    assert [command(nodes, line) for line in (f"backup now --to {target}", "check --deep")] == [0, 0]
    wait_backed_up(nodes)
    nodes.kill_all()

    lines = [f"backup verify --from {target}", f"backup expire --from {target} --keep 1d", "node run --name n1"]
    (answers,) = old.run(nodes.directory, ["commands", lines])
    for line in (lines[0], lines[2]):
        assert answers[line]["exit"]
        assert "format version 3 found, 2 expected. Run the release that wrote it" in str(answers[line])
    assert answers[lines[1]]["exit"] == 0, answers[lines[1]]
    assert pay(restore(make_nodes, target), "", 0) == stored
