"""What a command ends with when its output goes nowhere: real processes, real closed pipes and full disks.

A script acts on exit codes. One that looks like a failure after money has moved would have it moved again.
"""

import contextlib
import json
import os
import pty
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftpay import Account, Client, TransferQuery, TransferRecord
from raftpay.local.cluster import LocalCluster
from raftpay.model import Command, CreateAccounts
from raftpay_cli.exits import MEANINGS, ExitCode
from raftpay_cli.output import console, redraw, table
from raftpay_cli.parts import Text
from raftpay_cli.safe_table import SafeTable
from tests.cli.command_tree import all_commands
from tests.conftest import QUICK
from tests.payment_files.scripted_node import Fate, ScriptedNode

END_S = 60.0

# Commands that change nothing. Every other one has to be in `CHANGES`.
QUERIES = {
    ("doctor",),
    ("account", "show"),
    ("account", "list"),
    ("transfer", "show"),
    ("transaction", "show"),
    ("search",),
    ("tail",),
    ("unit", "list"),
    ("history",),
    ("holds",),
    ("statement",),
    ("balances",),
    ("period", "show"),
    ("sql",),
    ("status",),
    ("check",),
    ("member", "list"),
    ("cert", "show"),
    ("access", "list"),
    ("audit",),
    ("backup", "list"),
    ("backup", "status"),
    ("backup", "verify"),
    ("reconcile",),
    ("standby", "status"),
    ("relay", "status"),
    ("relay", "test"),
    ("drill", "list"),
    ("bench", "compare"),
    ("local", "list"),
    ("local", "logs"),
    ("node", "ready"),
    ("node", "live"),
    ("sim",),
    ("search",),
    ("tail",),
    ("transaction", "show"),
}
# These last; how they end is tried in cluster/test_up.py, testing/test_demo.py and tests/lab/drills.
DRILLS = {
    ("drill", kind)
    for kind in ("faults", "gray", "node", "restore", "quorum", "switch", "promote", "site", "zones", "harmless")
}
LASTING = {("node", "run"), ("demo",), ("serve",), ("relay", "run"), ("drill", "system"), ("local", "load"), *DRILLS}
# A lost token would be lost for ever, so it is printed first.
# `access remove` needs TLS, and is tried in cluster/test_access.py.
ACCESS = {("access", "add"), ("access", "remove")}
# Made by the function that makes `account freeze`, `local kill` and `standby promote`, with another verb.
ALIKE = {
    ("account", "unfreeze"),
    ("account", "limit"),
    ("account", "update"),
    *(("transaction", verb) for verb in ("reverse", "post", "void")),
    ("account", "close"),
    *(("local", verb) for verb in ("cut", "heal", "wipe")),
    ("local", "cure"),
    ("local", "pause"),
    ("local", "resume"),
    ("local", "slow"),
    ("local", "stop"),
    ("standby", "switch"),
    # These need two sites, and are tried in tests/recovery/failover.
    *(("standby", verb) for verb in ("arm", "disarm", "rejoin")),
    # It needs a synchronous backup, and is tried in tests/recovery/failover.
    ("backup", "synchronous"),
    # It needs a hold, and is tried in tests/campaigns/releases.
    ("upgrade", "finish"),
    # These need a relay, and are tried in tests/relay.
    *(("relay", verb) for verb in ("skip", "replay", "resume", "forget")),
}
# In this order, on a cluster of their own.
CHANGES = [
    "up --detach",
    "sample town --accounts 40 --payments 20",
    "account create bank EUR",
    "account create alice EUR --no-overdraft",
    "account load town/accounts.csv",
    "transfer create bank alice 1.00 --id first",
    'transaction load --line {{"account":{{"id":"bob","currency":"EUR"}}}}',
    "bench run single --seconds 0.1 --accounts 2 --yes",
    "transaction create --id sale --leg bank alice 1.00",
    "transaction reverse sale --id undo",
    "transaction load sale.jsonl",
    "account update alice --metadata tier=gold",
    "unit set USDC 6",
    "period offset +01:00",
    "period close 2024-01-31 --confirm 2024-01-31",
    "account freeze alice",
    "pay town/payments.csv",
    "export --to history",
    "member add n9 --peer 127.0.0.1:1 --client 127.0.0.1:2",
    "member remove n9",
    "member lead n2",
    "member replace n2 --with n8=127.0.0.2",
    "member remove n8",
    "found",
    "local kill n1",
    "node rebuild --name n1",
    "local start n1",
    "backup now --to file://{folder}",
    "backup expire --from file://{folder} --keep 1d",
    "down",
    "recover plan {folder}/n1",
    "recover apply recovery-plan.json",
    "restore --from file://{folder}",
    "up --detach",
    "open --yes",
    "admit --yes",
    "maintenance --end",
    "down",
    "restore --from file://{folder}",
    "standby promote --accept-loss",
    "init --cluster pay --node n1=127.0.0.1 --node n2=127.0.0.2 --node n3=127.0.0.3",
    "cert ca --replace --config pay/cluster.toml",
    "cert node n1 --config pay/cluster.toml",
    "cert client till --role payer --config pay/cluster.toml",
    "cert gateway g1 127.0.0.1 --config pay/cluster.toml",
    "backup key",
]


def raftpay(*words: str, stdout: int, redirected: str = "", **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a command as a process. redirected: as a shell writes it, like ">&-"."""
    return subprocess.run(
        ["bash", "-c", f'exec "$@" {redirected}', "bash", sys.executable, "-m", "raftpay_cli", *words],
        stdout=stdout,
        stderr=subprocess.PIPE,
        text=True,
        check=False,
        timeout=END_S,
        env={**os.environ, **environment},
    )


@pytest.fixture
def full() -> Iterator[int]:
    """A disk without room."""
    device = os.open("/dev/full", os.O_WRONLY)
    yield device
    os.close(device)


@pytest.fixture
def unread() -> Iterator[int]:
    """A pipe whose reader has gone away."""
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


@pytest.fixture(scope="module")
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """With the accounts bank and alice."""
    with Client(shared_cluster.addresses) as client:
        assert client.create_accounts([Account("bank", "EUR"), Account("alice", "EUR")]).are_ok
    return shared_cluster


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTPAY_CONFIG", raising=False)


def paid(cluster: LocalCluster, *, reference: str) -> list[TransferRecord]:
    with Client([cluster.address(name) for name in cluster.names]) as client:
        return client.query_transfers(TransferQuery(reference=reference)).items


def test_a_watched_screen_keeps_its_top_and_counts_the_lines_that_do_not_fit(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "LINES": "5"}.items():
        monkeypatch.setenv(name, value)

    redraw(Text(f"line {number}") for number in range(10))

    first, *others = capsys.readouterr().out.splitlines()
    assert first.endswith("line 0")
    assert others == ["line 1", "line 2", "… 7 more lines: enlarge the window, or leave out --watch"]


def test_every_command_changes_nothing_or_is_tried_with_a_full_disk() -> None:
    changing = set(all_commands()) - QUERIES - LASTING - ACCESS - ALIKE

    assert [
        words for words in changing if not any(f"{one} ".startswith(f"{' '.join(words)} ") for one in CHANGES)
    ] == []


@pytest.mark.long
def test_what_has_changed_something_ends_with_0_though_the_disk_is_full(full: int, tmp_path: Path) -> None:
    prepared = LocalCluster("raftpay-data", settings=QUICK)
    prepared.open()
    prepared.stop()
    leg = {"debit_account": "bank", "credit_account": "alice", "amount_minor": 1}
    Path("sale.jsonl").write_text(json.dumps({"transaction": {"id": "loaded", "legs": [leg]}}))
    try:
        for words in CHANGES:
            if words == "member remove n8":
                Path(f"{prepared.config_path}.before-n8").replace(prepared.config_path)
            if words.startswith("recover plan"):
                shutil.copytree(prepared.config.nodes["n1"].data, tmp_path / "n1")
            if words.startswith(("recover apply", "restore")):
                for node in prepared.config.nodes.values():
                    shutil.rmtree(node.data)
            if words.startswith("standby"):
                # The first cluster is the one that was backed up, and is gone.
                with prepared.config_path.open("a") as config:
                    config.write(f'[standby]\nsource = "file://{tmp_path}"\n')
                raftpay("up", "--detach", stdout=subprocess.DEVNULL)
            done = raftpay(*words.format(folder=tmp_path).split(), stdout=full)

            assert (words, done.returncode, f"\n{done.stderr}".count("\nDone: ")) == (words, ExitCode.OK, 1), (
                done.stderr
            )
            assert "No space left on device" in done.stderr
    finally:
        raftpay("down", stdout=subprocess.DEVNULL)


def test_nobody_is_given_access_whose_token_cannot_be_written(processes, full: int) -> None:
    done = raftpay("--address", "127.0.0.1:1", "access", "add", "shop", "--role", "payer", stdout=full)

    assert done.returncode == ExitCode.USAGE
    assert "Nobody was given access" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize("way", ["full", "closed", "unread", "all closed"])
def test_a_transfer_whose_output_is_lost_is_made_once_and_named(
    way: str, cluster: LocalCluster, full: int, unread: int
) -> None:
    stdout = {"full": full, "unread": unread}.get(way, subprocess.DEVNULL)
    redirected = {"closed": ">&-", "all closed": ">&- 2>&-"}.get(way, "")
    words = ["transfer", "bank", "alice", "1.00", "--reference", way, "--id", f"{way.replace(' ', '-')}"]

    done = raftpay(*words, stdout=stdout, redirected=redirected, RAFTPAY_CONFIG=str(cluster.config_path))

    (made,) = paid(cluster, reference=way)
    assert done.returncode == ExitCode.OK
    assert way == "all closed" or f"Done: The transfer {made.id} is in the ledger." in done.stderr


def test_a_terminal_in_ascii_shows_every_reference(cluster: LocalCluster) -> None:
    words = ["transfer", "bank", "alice", "1.00", "--reference", "Zürich", "--id", "in-ascii"]
    environment = {"RAFTPAY_CONFIG": str(cluster.config_path), "PYTHONIOENCODING": "ascii"}

    table = raftpay(*words, stdout=subprocess.PIPE, **environment)
    document = raftpay(*words, "--json", stdout=subprocess.PIPE, **environment)

    assert (table.returncode, document.returncode) == (ExitCode.OK, ExitCode.OK)
    assert r"Z\xfcrich" in table.stdout
    assert json.loads(document.stdout)["transfer"]["reference"] == "Zürich"


def test_a_query_whose_answer_is_lost_ends_with_its_own_code(cluster: LocalCluster, full: int, unread: int) -> None:
    environment = {"RAFTPAY_CONFIG": str(cluster.config_path)}

    for words in (["statement", "bank"], ["status", "--json"]):
        assert raftpay(*words, stdout=full, **environment).returncode == ExitCode.NOT_WRITTEN
    # `raftpay history bank | head -1`
    assert raftpay("statement", "bank", stdout=unread, **environment).returncode == ExitCode.OK
    # What it has found is worth more than how it was printed.
    assert raftpay("--address", "127.0.0.1:1", "status", stdout=full).returncode == ExitCode.NODE_FAILED


def test_ctrl_c_between_the_answer_and_its_output_ends_with_0(processes) -> None:
    # The transfer is made; then the command asks how it stands in the ledger, and gets no answer.
    with ScriptedNode(lambda number: Fate.ANSWER if number == 1 else Fate.SILENCE) as node:
        node.ledger.apply(Command(1, [CreateAccounts([Account("bank", "EUR"), Account("alice", "EUR")])]))
        words = ["--address", node.address, "transfer", "bank", "alice", "1.00", "EUR", "--id", "x"]
        command = [sys.executable, "-m", "raftpay_cli", *words]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as waiting:
            node.wait(lambda: node.requests == 2, "it asks for the transfer")

            waiting.send_signal(signal.SIGINT)
            stdout, stderr = waiting.communicate(timeout=END_S)

    assert node.created == ["x"]
    assert waiting.returncode == ExitCode.OK
    assert stdout == ""
    assert "Done: The transfer x is in the ledger." in stderr
    assert "may have happened" not in stderr


def test_a_full_pipe_is_waited_for_though_somebody_made_it_non_blocking(processes) -> None:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    filled = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            filled += os.write(writer, bytes(4096))
    command = [sys.executable, "-m", "raftpay_cli", "--help"]
    with subprocess.Popen(command, stdout=writer) as writing, open(reader, "rb") as output:
        os.close(writer)
        shown = output.read()[filled:]

    assert writing.returncode == ExitCode.OK
    assert shown.startswith(b"Usage: raftpay")
    assert shown.rstrip().endswith(MEANINGS[ExitCode.INTERRUPTED].encode())


@pytest.mark.parametrize("width", [20, 50, 80])
def test_no_number_of_a_table_is_cut_off_however_narrow_the_terminal(processes, width: int) -> None:
    amounts = ["9223372036854775807", "-92233720368547758.07", "1,234,567"]
    program = (
        "from raftpay_cli.output import emit, key_value_table, table\n"
        "shown = table('account', 'balance', 'pending', 'lines', right=['balance', 'pending'])\n"
        f"shown.add_row('users:somebody:with:a:long:name', *{amounts})\n"
        f"emit(None, is_json=False, table=lambda: [shown, key_value_table([('balance', '{amounts[1]} EUR')])])\n"
    )
    terminal, inside = pty.openpty()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": str(width)}
    with subprocess.Popen([sys.executable, "-c", program], stdout=inside, env=environment) as printing:
        os.close(inside)
        shown = b""
        with contextlib.suppress(OSError):  # how a terminal says that nobody writes any more
            while data := os.read(terminal, 65536):
                shown += data
    os.close(terminal)

    assert printing.returncode == 0
    assert [shown.decode().count(amount) for amount in amounts] == [1, 2, 1]


def test_no_file_gets_the_number_of_a_closed_stream(processes) -> None:
    # Else whoever prints would write into it: a socket, or the journal.
    program = "import sys, raftpay_cli.streams as s; s.secure(); sys.exit(open('journal', 'w').fileno() < 3)"

    done = subprocess.run(["bash", "-c", 'exec "$@" <&- >&- 2>&-', "bash", sys.executable, "-c", program], check=False)

    assert done.returncode == 0


def test_a_table_of_short_values_asks_for_no_more_width_than_it_fills(capsys):
    shown = table("id", "kind", "amount", right=["amount"])
    shown.add_row("t1", "post", "1,000,000.00")

    console().print(SafeTable(shown))

    assert max(map(len, capsys.readouterr().out.splitlines())) == SafeTable(shown).width_min()
