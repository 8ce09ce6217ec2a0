"""`raftpay reconcile` on a cluster of processes that was restored from a backup older than its last payments."""

import json
import shlex
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftpay.backup.repository import open_backups
from raftpay.client import Client
from raftpay.config import load, render_local
from raftpay.errors import ConfigError
from raftpay.failover.surviving_disks import survey_disks
from raftpay.ledger import (
    Access,
    Account,
    AccountFlag,
    AuditEvent,
    Command,
    CreateAccounts,
    CreateTransfers,
    Ledger,
    Operate,
    OperatorAction,
    Transfer,
    TransferFlag,
)
from raftpay.local.cluster import LocalCluster
from raftpay.local.ports import free_pairs
from raftpay.payment_files import Noun
from raftpay.payment_files.ids import next_id
from raftpay.reconcile.comparison import TransferFate
from raftpay.reconcile.report import ReportFiles, reconcile
from raftpay.storage.directory import DataDirectory
from raftpay_cli.exits import ExitCode
from raftpay_lab.drills.load import BATCH, TASKS, Payers
from tests.conftest import QUICK
from tests.payment_files.file_reader import read
from tests.reconcile.commands import SIZES, backed_up, column, raftpay
from tests.reconcile.parted_ledgers import HOLD, POST, parted
from tests.replica.data_directory import LAST, node


def pay_on_after_a_backup(cluster: LocalCluster, url: str) -> set[str]:
    """Returns the ids of all that was acknowledged before every node was killed."""
    with Payers(cluster.addresses) as payers:
        payers.wait_for_more(500)
        done = raftpay("backup", "now", "--config", str(cluster.config_path), "--to", url)
        assert done.exit_code == ExitCode.OK, done.output
        payers.wait_for_more(1_000)
        cluster.kill_all()
    return {payers.transfer(number).id for number in payers.acknowledged()}


@pytest.mark.long
def test_what_a_restore_has_lost_is_listed_and_brought_back(tmp_path: Path) -> None:
    (tmp_path / "backup").mkdir()
    url, lost, decide = (tmp_path / "backup").as_uri(), tmp_path / "lost.csv", tmp_path / "lost.decide.csv"
    with LocalCluster(tmp_path / "old", settings=QUICK) as old:
        old.wait_ready()
        acknowledged = pay_on_after_a_backup(old, url)
        config, cluster_id = tmp_path / "new" / "cluster.toml", old.config.cluster_id
        directories = [word for node in old.config.nodes.values() for word in ("--old", str(node.data))]
    config.parent.mkdir()
    config.write_text(render_local(cluster_id=cluster_id, ports=free_pairs(3)) + QUICK)
    assert raftpay("restore", "--config", str(config), "--from", url).exit_code == ExitCode.OK

    with LocalCluster(config.parent) as new:
        new.wait_ready()
        words = ["reconcile", "--config", str(config), *directories]
        found = raftpay(*words, "--csv", str(lost))
        assert found.exit_code == ExitCode.REFUSED, found.output
        listed = column(lost, "id") + column(decide, "id")
        with Client(new.addresses) as client:
            ids = sorted(acknowledged)
            there = [record for n in range(0, len(ids), 1000) for record in client.lookup_transfers(ids[n : n + 1000])]
        missing = acknowledged - {record.id for record in there if record is not None}
        assert raftpay("open", "--yes", "--config", str(config)).exit_code == ExitCode.OK
        assert raftpay("admit", "--yes", "--config", str(config)).exit_code == ExitCode.OK
        (printed,) = (line for line in found.stderr.splitlines() if line.startswith("  raftpay pay"))
        paid = raftpay(*shlex.split(printed)[1:])
        for command in column(decide, "command"):
            assert raftpay(*shlex.split(command)[1:], "--config", str(config)).exit_code == ExitCode.OK
        again = raftpay(*words, "--json")
        new.kill_all()

    assert paid.exit_code == ExitCode.OK, paid.output
    # Besides these, only what was on its way when the nodes were killed.
    assert 1_000 <= len(missing) <= len(missing & set(listed))
    assert len(listed) - len(missing) <= TASKS * BATCH
    assert (again.exit_code, json.loads(again.stdout)["transfers"]["again"]["count"]) == (ExitCode.OK, len(listed))


def test_accounts_come_back_with_their_rules(tmp_path: Path) -> None:
    old, new = Ledger(), Ledger()
    kept, limited = Account("kept", "EUR"), Account("limited", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    lost = Account("lost", "EUR", 7, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, 'a "b", c', 250)
    token = Account("token", "SHELL")
    for ledger in (old, new):
        ledger.apply(Command(1, [CreateAccounts([kept, limited])]))
    old.apply(
        Command(
            10,
            [
                CreateAccounts([lost, token]),
                AuditEvent("eve", "freeze kept", Operate(OperatorAction.FREEZE, "kept")),
                Operate(OperatorAction.FREEZE, "lost"),
                Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "limited", 99),
            ],
        )
    )

    with ReportFiles(tmp_path / "lost.csv") as files:
        found = reconcile(old, new, certain_until=10, now_ns=10, files=files)

    assert (found.missing_accounts.first, found.altered_accounts.first) == (["lost", "token"], ["kept", "limited"])
    loaded = read(files.accounts.path.read_bytes(), noun=Noun.ACCOUNTS, own_currencies=["SHELL"])
    assert [batch.events for batch in loaded] == [[lost, token]]
    assert files.accounts.options == ["--own-currency", "SHELL"]
    assert column(files.decisions.path, "command") == [
        "raftpay account limit limited 99 --minor",
        "",
        "raftpay account freeze kept",
        "raftpay account freeze lost",
    ]
    with pytest.raises(ConfigError, match="exists and is not replaced"):
        ReportFiles(tmp_path / "lost.csv")


def test_a_retried_payment_comes_back_with_its_file_not_beside_it(tmp_path: Path) -> None:
    """If its refusal is lost as well, the file pays it under the id that had been refused."""
    old, new = Ledger(), Ledger()
    accounts = [Account("firm", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS), Account("ann", "EUR")]
    wage, funds = Transfer("wages:1:2", "firm", "ann", 9), Transfer("funds", "ann", "firm", 9)
    again = replace(wage, id=next_id(next_id(wage.id)))
    for ledger in (old, new):
        ledger.apply(Command(1, [CreateAccounts(accounts)]))
    old.apply(Command(10, [CreateTransfers([wage, replace(wage, id=next_id(wage.id)), funds, again])]))

    with ReportFiles(tmp_path / "lost.csv") as files:
        reconcile(old, new, certain_until=99, now_ns=10, files=files)
    new.apply(Command(20, [CreateTransfers([funds, wage])]))
    paid = reconcile(old, new, certain_until=99, now_ns=20)
    new.apply(Command(30, [CreateTransfers([replace(funds, id="more"), again])]))
    paid_twice = reconcile(old, new, certain_until=99, now_ns=30)

    assert column(files.payments.path, "id") == ["funds"]
    assert [column(files.decisions.path, name) for name in ("id", "command")] == [[again.id], [""]]
    assert (paid.is_good, paid.transfers[TransferFate.AGAIN].first) == (True, ["funds", again.id])
    assert (paid_twice.is_good, paid_twice.transfers[TransferFate.OTHERWISE].first) == (False, [wage.id])


def test_the_new_ledger_is_not_compared_with_its_own_backup(tmp_path: Path) -> None:
    url, config, old = backed_up(tmp_path)
    assert raftpay("restore", "--config", str(config), "--from", url, "--to-index", str(LAST - 2)).exit_code == 0
    new = load(config).nodes["n1"].data
    open_backups(url, None).add(replace(old, founding_id=survey_disks([new]).founding_id, taken_ns=old.taken_ns + 1))

    for words in ([], ["--founding", "7"]):
        found = raftpay("reconcile", "--old", url, "--new", str(new), "--json", "--no-mistake", *words)
        assert (found.exit_code, json.loads(found.stdout)["transfers"]["lost"]["count"]) == (ExitCode.REFUSED, 20)


@pytest.mark.parametrize("is_backup", [True, False])
def test_a_restore_before_a_mistake_is_not_undone_by_what_reconcile_prints(tmp_path: Path, is_backup: bool) -> None:
    url, config, _ = backed_up(tmp_path)
    assert raftpay("restore", "--config", str(config), "--from", url, "--before", "t50-0").exit_code == 0
    words = [
        "reconcile",
        "--old",
        url if is_backup else str(tmp_path / "n1"),
        "--new",
        str(load(config).nodes["n1"].data),
        "--csv",
    ]

    unnamed = raftpay(*words, str(tmp_path / "all.csv"))
    named = raftpay(*words, str(tmp_path / "rest.csv"), "--mistake", "t50-*")
    denied = raftpay(*words, str(tmp_path / "none.csv"), "--no-mistake")

    assert (unnamed.exit_code, "raftpay pay" in unnamed.stderr, "--mistake" in unnamed.stderr) == (1, False, True)
    assert (column(tmp_path / "all.csv", "id"), set(column(tmp_path / "all.decide.csv", "command"))) == ([], {""})
    # The disk does not know that its last entry is committed.
    rest = column(tmp_path / ("rest.csv" if is_backup else "rest.decide.csv"), "id")
    assert (named.exit_code, rest) == (ExitCode.REFUSED, [f"t51-{number}" for number in range(10)])
    assert (denied.exit_code, "would pay t50-0 again" in denied.stderr) == (ExitCode.USAGE, True)


def test_ledgers_of_two_clusters_are_not_compared(tmp_path: Path) -> None:
    """The payments of the one would be paid again in the other."""
    old = node(tmp_path / "n1", sizes=SIZES)
    DataDirectory.open(tmp_path / "n2", cluster_id="another", node_name="n2").close()

    done = raftpay("reconcile", "--old", str(old), "--new", str(tmp_path / "n2"), "--csv", str(tmp_path / "lost.csv"))

    assert (done.exit_code, "Nothing was compared" in done.stderr) == (ExitCode.USAGE, True), done.output
    assert list(tmp_path.glob("lost*")) == []


SALE = Transfer("sale", "bank", "ann", 50, flags=TransferFlag.PENDING)
PAYOUT = Transfer("payout", "ann", "ben", 130)
CHAIN = CreateTransfers([replace(SALE, flags=TransferFlag.LINKED), Transfer("fee", "bank", "ben", 1)])


@pytest.mark.parametrize(
    ("lost", "decided"),
    [
        ([SALE, replace(POST, target_id="sale"), PAYOUT], {"sale": True, "post": True, "payout": True}),
        # Paid first, it would leave too little for the hold.
        ([HOLD, POST, replace(PAYOUT, amount=70)], {"hold": True, "post": True, "payout": True}),
        ([CHAIN, PAYOUT], {"sale": False, "fee": False, "payout": False}),
        ([CreateTransfers([HOLD], "shop")], {"hold": False}),
    ],
)
def test_no_file_pays_before_a_decision_that_it_depends_on(tmp_path, lost, decided):
    shop = AuditEvent("root", "add_access shop", Access("shop", "payer", b"1", "a"))
    old, new = parted([*lost, Transfer("gift", "bank", "ann", 1)], shared=[shop])

    with ReportFiles(tmp_path / "lost.csv") as files:
        reconcile(old, new, certain_until=old.time, now_ns=old.time, files=files)

    has_command = map(bool, column(files.decisions.path, "command"))
    assert [*zip(column(files.decisions.path, "id"), has_command, strict=True)] == [*decided.items()]
    assert column(files.payments.path, "id") == ["gift"]


def test_a_limit_is_lowered_only_after_the_payments_that_used_it(tmp_path):
    high, low = (Operate(OperatorAction.SET_OVERDRAFT_LIMIT, "ann", limit) for limit in (30, 0))
    old, new = parted([PAYOUT, Transfer("gift", "bank", "ann", 30), low], shared=[high])

    with ReportFiles(tmp_path / "lost.csv") as files:
        reconcile(old, new, certain_until=old.time, now_ns=old.time, files=files)

    assert (files.of_accounts, column(files.decisions.path, "command")) == (0, ["raftpay account limit ann 0 --minor"])
