"""Transactions, metadata and cursors through a backup, a restore and `raftpay reconcile`."""

import shlex
from pathlib import Path

import pytest

from raftpay import Account, Client, Condition, Transaction, Transfer, TransferFlag, TransferQuery
from raftpay.app.json_lines import event_in
from raftpay.config import render_local
from raftpay.ledger import Command, CreateAccounts, CreateTransactions, CreateTransfers, Ledger
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.reconcile.mistakes import MistakeFilter
from raftpay.reconcile.report import ReportFiles, reconcile
from tests.conftest import QUICK
from tests.reconcile.commands import column, raftpay

ACCOUNTS = [Account(name, "EUR") for name in "abcdef"]
ODD = {"order": "17", "=": "", " ": "a\n\u2028b"}


def sale(id_, *legs, **more):
    return Transaction(id_, [Transfer("", debit, credit, 5) for debit, credit in legs], **more)


@pytest.mark.long
def test_a_restore_keeps_them_and_their_cursors_and_gets_back_what_it_lost(tmp_path: Path):
    (tmp_path / "backup").mkdir()
    url, config = (tmp_path / "backup").as_uri(), tmp_path / "new" / "cluster.toml"
    kept, refused = sale("kept", "ab", "bc", metadata=ODD), sale("refused", "ab", conditions=[Condition("a", 0)])
    lost = sale("lost", "ab", "cd", metadata=ODD, conditions=[Condition("d", 5, 5)])
    with LocalCluster(tmp_path / "old", settings=QUICK) as old, Client(old.addresses, deadline_s=60) as client:
        client.create_accounts(ACCOUNTS)
        client.create_transactions([kept, refused])
        client.update_account("a", ODD)
        before, answers = client.changes_page(), client.create_transactions([kept, refused])
        assert raftpay("backup", "now", "--config", str(old.config_path), "--to", url).exit_code == 0
        assert client.create_account(Account("g", "EUR", metadata=ODD))
        assert client.create_transaction(lost)
        # Paid before the transaction, the first would break its condition.
        later = [Transfer("after", "e", "d", 1), Transfer("tagged", "e", "g", 2, metadata=ODD)]
        assert client.create_transfers([Transfer("plain", "f", "e", 3), *later])
        assert client.reverse_transaction("undo", "kept")
        assert client.update_account("b", {"tier": "gold"})
        config.parent.mkdir()
        config.write_text(render_local(cluster_id=old.config.cluster_id, ports=free_pairs(3)) + QUICK)
        olds = [word for node in old.config.nodes.values() for word in ("--old", str(node.data))]
    assert raftpay("restore", "--config", str(config), "--from", url).exit_code == 0

    with LocalCluster(config.parent) as new, Client(new.addresses, deadline_s=60) as client:
        assert client.changes_page(rewinds=True) == before
        assert client.changes_page(before.cursor, rewinds=True).items == []
        found = raftpay("reconcile", "--config", str(config), *olds, "--csv", str(tmp_path / "lost.csv"))
        assert raftpay("open", "--yes", "--config", str(config)).exit_code == 0
        assert raftpay("admit", "--yes", "--config", str(config)).exit_code == 0
        printed = [line for line in found.stderr.splitlines() if line.startswith("  raftpay")]
        for command in [*printed, *column(tmp_path / "lost.decide.csv", "command")]:
            done = raftpay(*shlex.split(command)[1:], "--config", str(config))
            assert done.exit_code == 0, (command, done.output)

        assert raftpay("reconcile", "--config", str(config), *olds).exit_code == 0
        assert client.create_transactions([kept, refused]) == answers
        assert client.create_transaction(lost).result.wire_name == "exists"
        tagged = client.iter_transfers(TransferQuery(metadata=ODD))
        assert [one.id for one in tagged] == ["kept/0", "kept/1", "lost/0", "lost/1", "tagged", "undo/0", "undo/1"]
        assert column(tmp_path / "lost.csv", "id") == ["plain"]
        new.kill_all()


def compared(tmp_path, requests, *, since=(), **options):
    """The ids in the file of transactions, and the commands by the ids of the decisions."""
    old, new = Ledger(), Ledger()
    for ledger in (old, new):
        ledger.apply(Command(1, [CreateAccounts(ACCOUNTS)]))
    old.apply(Command(100, requests))
    new.apply(Command(200, list(since)))
    with ReportFiles(tmp_path / "lost.csv") as files:
        reconcile(old, new, certain_until=old.time, now_ns=300, files=files, **options)
    lines = files.rest.path.read_text().splitlines() if files.rest.count else []
    decisions = zip(column(files.decisions.path, "id"), column(files.decisions.path, "command"), strict=True)
    return [event_in(line).id for line in lines], dict(decisions)


def test_a_transaction_is_left_to_a_person_as_a_whole_if_one_leg_may_have_been_paid_since(tmp_path):
    requests = [CreateTransactions([sale("x", "ab", "cd"), sale("y", "ef")])]

    again, commands = compared(tmp_path, requests, since=[CreateTransfers([Transfer("instead", "c", "d", 5)])])

    assert (again, list(commands), commands["x/1"]) == (["y"], ["x/0", "x/1"], "")
    assert [leg.credit_account for leg in event_in(shlex.split(commands["x/0"])[-1]).legs] == ["b", "d"]


@pytest.mark.parametrize("mistake", ["x", "x/1"])
def test_no_leg_of_a_mistake_comes_back_nor_what_any_of_them_funded(tmp_path, mistake):
    requests = [CreateTransactions([sale("x", "ab", "cd"), sale("funded", "be"), sale("other", "fa")])]

    again, commands = compared(tmp_path, requests, mistake_filter=MistakeFilter([mistake]))

    assert ("funded/0" in commands, {"x", "funded"} & set(again), any(commands.values())) == (True, set(), False)


def test_a_hold_of_its_maker_gets_no_other(tmp_path):
    hold = Transfer("", "a", "b", 1, flags=TransferFlag.PENDING | TransferFlag.MAKER_ONLY)

    assert compared(tmp_path, [CreateTransactions([Transaction("x", [hold])])]) == ([], {"x/0": ""})
