"""`raftpay pay` as it is typed: exit codes, what is printed and written, signals, and a parent that is killed."""

import csv
import json
import locale
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftpay.model import Account, AccountFlag, Command, CreateAccounts
from raftpay_cli.root import run
from tests.payment_files.scripted_node import WAIT_S, Fate, ScriptedNode

HEADER = "id,debit_account,credit_account,amount,currency\n"
LINES = 40


def payments(folder: Path, *more: str) -> Path:
    path = folder / "payments.csv"
    rows = [f"p{number},alice,bob,{number}.00,EUR\n" for number in range(1, LINES + 1)]
    path.write_text(HEADER + "".join([*rows, *(line + "\n" for line in more)]))
    return path


def opened(node: ScriptedNode) -> ScriptedNode:
    poor = Account("poor", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    accounts = [Account("alice", "EUR"), Account("bob", "EUR"), poor]
    node.ledger.apply(Command(1, [CreateAccounts(accounts)]))
    return node


def report(path: Path) -> list[list[str]]:
    with path.open(newline="") as file:
        return list(csv.reader(file))


def start(node: ScriptedNode, path: Path, *options: str, stderr: int = subprocess.PIPE) -> subprocess.Popen[bytes]:
    # Small batches: the client may put two of them into one request, and some are to be left at the end.
    arguments = ["--address", node.address, "pay", str(path), "--batch", "2", *options]
    # A process group of its own stands for a terminal's: a Ctrl-C goes to all of it.
    return subprocess.Popen(
        [sys.executable, "-m", "raftpay_cli", *arguments], stdout=subprocess.PIPE, stderr=stderr, process_group=0
    )


def test_all_paid_is_exit_code_0_and_json_on_stdout(
    processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode()) as node:
        code = run(["--address", node.address, "pay", str(path), "--json"])

    printed = capsys.readouterr()
    value = json.loads(printed.out)
    assert code == 0
    assert {key: value[key] for key in ("lines", "created", "exists", "rejected", "ending", "report")} == {
        "lines": LINES,
        "created": LINES,
        "exists": 0,
        "rejected": 0,
        "ending": "done",
        "report": None,
    }
    assert value["totals"] == {"EUR": {"lines": LINES, "amount": "820.00", "amount_minor": 82000}}
    assert printed.err == ""


def test_rejected_lines_are_exit_code_1_and_are_reported(
    processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = payments(tmp_path, "x1,alice,nobody,1.00,EUR", "x2,alice,bob,1.234,EUR", "x3,poor,bob,5.00,EUR")
    with opened(ScriptedNode()) as node:
        code = run(["--address", node.address, "pay", str(path), "--skip-malformed", "--batch", "10"])

    printed = capsys.readouterr().out
    rows = report(tmp_path / "payments.rejected.csv")
    assert code == 1
    assert rows[0] == ["line", "id", "result", "iso_reason", "reason"]
    assert [row[:4] for row in rows[1:]] == [
        ["42", "x1", "credit_account_not_found", "AC03"],
        ["43", "x2", "amount_invalid", "AM12"],
        ["44", "x3", "exceeds_credits", "AM04"],
    ]
    assert rows[3][4].startswith("The debit account has insufficient funds. Nothing was paid by this line.")
    assert "'1.234' has 3 decimal(s)" in rows[2][4]
    for shown in ("credit_account_not_found", "x3", "AM04", "rejected.csv"):
        assert shown in printed
    assert not (tmp_path / "payments.rejected.csv.partial").exists()


def test_the_reason_of_a_refusal_survives_later_runs(processes, tmp_path: Path) -> None:
    path = payments(tmp_path, "x3,poor,bob,5.00,EUR")
    with opened(ScriptedNode()) as node:
        command = ["--address", node.address, "pay", str(path)]
        codes = [run(command), run(command), run(command)]

    rows = report(tmp_path / "payments.rejected.csv")
    assert codes == [1, 1, 1]
    assert [row[:3] for row in rows[1:]] == [["42", "x3", "exceeds_credits"]]


def test_a_report_of_lines_that_are_fixed_goes_away(
    processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = payments(tmp_path, "x1,alice,bob,1.234,EUR")
    with opened(ScriptedNode()) as node:
        command = ["--address", node.address, "pay", str(path), "--run", "june"]
        first = run([*command, "--skip-malformed"])
        path.write_text(path.read_text().replace("1.234", "1.23"))
        second = run(command)

    assert (first, second) == (1, 0)
    assert not (tmp_path / "payments.rejected.csv").exists()


def test_a_file_that_is_no_report_is_never_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = payments(tmp_path)
    foreign = tmp_path / "payments.rejected.csv"
    foreign.write_text("my,own,notes\n")
    with opened(ScriptedNode()) as node:
        code = run(["--address", node.address, "pay", str(path)])

        assert node.requests == 0
    assert code == 2
    assert "is not a report of rejected lines" in capsys.readouterr().err
    assert foreign.read_text() == "my,own,notes\n"


@pytest.mark.parametrize(("fate", "code"), [(Fate.UNAVAILABLE, 4), (Fate.UNKNOWN, 5)])
@pytest.mark.usefixtures("no_retries")
def test_without_a_majority_the_exit_code_tells_whether_it_may_have_happened(
    fate: Fate, code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = payments(tmp_path)
    monkeypatch.setattr(sys, "argv", ["raftpay", "pay", "my payments.csv"])
    with opened(ScriptedNode(lambda _: fate)) as node:
        found = run(["--address", node.address, "pay", str(path), "--patience", "0.4"])

    said = capsys.readouterr().err
    assert found == code
    assert "the cluster accepted nothing for 0.4 s" in said
    assert "To resume, run the same command again, nothing is done twice:\n  raftpay pay 'my payments.csv'" in said
    assert ("may be in the ledger as well" in said) == (code == 5)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["missing.csv"], "missing.csv cannot be read: No such file"),
        (["payments.csv", "--batch", "9000"], "batch is 9000: expected 1 to 8190"),
        (["payments.csv"], "has 1 malformed line, and nothing was sent. The first is line 42"),
        (["payments.csv", "--own-currency", "EUR"], "EUR is an ISO 4217 currency, with 2 decimals, and not your own"),
        (["payments.csv", "--exponent", "EUR=3"], "ISO 4217 gives EUR 2 decimals"),
        (["payments.csv", "--exponent", "BTC"], "expected CODE=N"),
        (["payments.csv", "--exponent", "BTC=19"], "expected 0 to 18"),
        (["payments.csv", "--is-payment", "4-9"], "expected the numbers of lines"),
        (["payments.csv", "--run", ""], "--run is empty, perhaps because a variable is not set"),
        (["payments.csv", "--new"], "--new needs --run"),
        (["payments.csv", "--report", "nowhere/r.csv"], "cannot be written in that folder"),
    ],
)
def test_what_cannot_be_used_is_exit_code_2_and_nothing_is_sent(
    arguments: list[str],
    message: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    payments(tmp_path, "x1,alice,bob,1.234,EUR")
    monkeypatch.chdir(tmp_path)
    with opened(ScriptedNode()) as node:
        code = run(["--address", node.address, "pay", *arguments])

        assert node.requests == 0
    assert code == 2
    assert message in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("encoding", "utf8_mode", "name", "code"),
    [
        ("ISO-8859-1", "", "M\udce4rz", 2),
        ("ISO-8859-1", "", "März", 2),
        ("ISO-8859-1", "", "march", 0),
        ("ISO-8859-1", "0", "März", 0),
        ("ISO-8859-1", "1", "März", 0),
        ("UTF-8", "", "März", 0),
        ("ANSI_X3.4-1968", "", "März", 0),
    ],
)
def test_a_name_that_the_locale_reads_differently_is_refused(
    encoding, utf8_mode, name, code, *, tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr(locale, "getencoding", lambda: encoding)
    monkeypatch.setenv("PYTHONUTF8", utf8_mode)

    assert run(["pay", str(payments(tmp_path)), "--run", name, "--check"]) == code
    assert re.findall("PYTHONUTF8=(.)", capsys.readouterr().err) == (["0", "1"] if code else [])


def test_a_check_needs_no_cluster_and_lists_what_is_malformed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = payments(tmp_path, "x1,alice,bob,1.234,EUR")
    monkeypatch.delenv("RAFTPAY_CONFIG", raising=False)

    code = run(["pay", str(path), "--check", "--json", "--report", str(tmp_path / "r.csv")])

    value = json.loads(capsys.readouterr().out)
    assert code == 1
    assert (value["sendable"], value["rejected"], value["first_rejections"][0]["line"]) == (LINES, 1, 42)
    assert [row[0] for row in report(tmp_path / "r.csv")] == ["line", "42"]


def test_accounts_are_loaded_by_their_own_command(
    processes, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "accounts.csv"
    path.write_text("id,currency,overdraft_limit,flags\nc1,JPY,500,debits_must_not_exceed_credits\nc2,EUR,,\n")
    with ScriptedNode() as node:
        code = run(["--address", node.address, "account", "load", str(path)])

        assert node.ledger.account_count == 2
    assert code == 0
    assert "opened" in capsys.readouterr().out


def test_a_sample_is_made_and_can_be_checked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    made = run(["sample", str(tmp_path), "--accounts", "50", "--payments", "70", "--seed", "3", "--json"])
    written = json.loads(capsys.readouterr().out)

    checked = run(["pay", written["payments"], "--check"])

    assert (made, checked) == (0, 0)


def test_ctrl_c_stops_in_good_order_and_the_same_command_resumes(processes, tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode(lambda number: Fate.HOLD_BEFORE if number > 2 else Fate.ANSWER)) as node:
        process = start(node, path)
        node.wait(lambda: node.held_items > 0, "a batch is on its way")
        os.killpg(process.pid, signal.SIGINT)
        assert process.stderr is not None
        # The command has taken notice: only then is the batch let go.
        assert b"stopping: waiting for outstanding answers" in process.stderr.readline()
        node.release()
        out, err = process.communicate(timeout=WAIT_S)
        paid = len(node.created)

        node.script = lambda _: Fate.ANSWER
        resumed = run(["--address", node.address, "pay", str(path)])

        assert process.returncode == 130
        assert (
            f"{paid} lines are known to be in the ledger, 0 were rejected. To resume, run the same command"
            in err.decode()
        )
        assert re.search(rf"paid +{paid}\n", re.sub(r" +\n", "\n", out.decode()))
        assert 4 < paid < LINES
        assert resumed == 0
        assert len(node.created) == len(set(node.created)) == LINES
        node.wait(lambda: node.connections == 0, "no connection is left")


def test_after_a_kill_a_second_run_pays_the_rest(processes, tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode(lambda number: Fate.HOLD_AFTER if number > 2 else Fate.ANSWER)) as node:
        process = start(node, path, "--workers", "2")
        node.wait(lambda: node.held_items > 0, "a batch took effect, and its answer is on its way")
        process.kill()
        process.communicate(timeout=WAIT_S)
        node.wait(lambda: node.connections == 0, "the command has gone")
        paid = len(node.created)

        node.script = lambda _: Fate.ANSWER
        resumed = run(["--address", node.address, "pay", str(path), "--workers", "2"])

        assert resumed == 0
        assert 0 < paid < LINES
        assert len(node.created) == len(set(node.created)) == LINES


def test_a_summary_that_cannot_be_printed_changes_no_exit_code(processes, tmp_path: Path) -> None:
    path = payments(tmp_path)
    with opened(ScriptedNode()) as node, open("/dev/full", "w") as full:
        command = [sys.executable, "-m", "raftpay_cli", "--address", node.address, "pay", str(path)]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, timeout=WAIT_S)

        assert len(node.created) == LINES
    assert done.returncode == 0
    assert f"{LINES} lines are known to be in the ledger" in done.stderr


def test_on_a_terminal_there_is_a_bar(processes, tmp_path: Path) -> None:
    path = payments(tmp_path)
    terminal, other = pty.openpty()
    with opened(ScriptedNode()) as node:
        process = start(node, path, stderr=other)
        os.close(other)
        shown = b""
        while data := _read(terminal):
            shown += data
        process.communicate(timeout=WAIT_S)
    os.close(terminal)

    assert process.returncode == 0
    assert b"payments.csv" in shown
    assert b"100%" in shown
    assert b"40 lines" in shown


def _read(terminal: int) -> bytes:
    """What a terminal shows next; nothing when the program has left it."""
    try:
        return os.read(terminal, 65536)
    except OSError:
        return b""
