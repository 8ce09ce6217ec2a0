"""Transactions, metadata, searches and `raftpay tail` from the command line, against a real cluster."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftpay_cli.exits import ExitCode
from tests.cli.payments.commands import answer, open_account, raftpay

pytestmark = pytest.mark.usefixtures("this_cluster", "at_terminal")


def items(*words):
    done = raftpay("tail", "--json", "--no-follow", *words)
    assert done.exit_code == ExitCode.OK, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def test_a_transaction_is_made_once_found_by_its_metadata_and_reversed():
    ann, shop, yen, bank = open_account(), open_account(), open_account("JPY"), open_account("JPY")
    words = ["transaction", "create", "--id", "cli-sale", "--leg", ann, shop, "9.50", "--leg", bank, yen, "120"]
    words += ["--min", ann, "-10.00", "--metadata", "order=17=a"]

    made, again = answer(*words), answer(*words)

    assert (made["result"], again["result"], made["balances"]) == ("created", "exists", again["balances"])
    assert [leg["amount"] for leg in made["legs"]] == [950, 120]
    assert "-9.50 EUR" in raftpay("transaction", "show", "cli-sale").stdout
    assert "raftpay transaction show" in raftpay("transfer", "show", "cli-sale").stderr
    assert [one["id"] for one in answer("search", "--metadata", "order=17=a")["transfers"]] == [
        "cli-sale/1",
        "cli-sale/0",
    ]
    assert answer("transaction", "reverse", "cli-sale", "--id", "cli-undo")["balances"][shop]["debits_posted"] == 950
    assert answer("transaction", "show", "cli-undo")["reverses"] == "cli-sale"


def test_a_capture_takes_all_holds_or_none():
    payer, shop = open_account(), open_account()
    order = f"order-{payer}"
    answer("transaction", "create", "--id", order, "--pending", *("--leg", payer, shop, "95.00") * 2)
    answer("transfer", "--void", f"{order}/0", "--id", f"void-{order}")

    shown = raftpay("transaction", "post", order, "--id", f"post-{order}")

    assert shown.exit_code == 1
    assert "has captured none of them" in " ".join(shown.stderr.split())
    assert answer("transfer", "--post", f"{order}/1", "--id", f"rest-{order}")["result"] == "created"


def test_a_retry_is_told_why_it_was_refused():
    poor, shop = open_account("EUR", "--no-overdraft"), open_account()
    for words in (
        ["transfer", poor, shop, "1.00", "--id", "poor-1"],
        ["transaction", "create", "--id", "poor-2", "--leg", shop, poor, "0.50", "--leg", poor, shop, "1.00"],
    ):
        raftpay(*words)

        again = raftpay("--json", *words)

        assert (again.exit_code, json.loads(again.stdout)["reason"]) == (ExitCode.REFUSED, "exceeds_credits")
        assert "refused with exceeds_credits" in again.stderr
    assert "leg 1" in again.stderr


def test_an_account_is_found_by_the_metadata_that_it_has_now():
    def found(*words):
        return [one["id"] for one in answer("account", "list", *words)["accounts"]]

    name = open_account("EUR", "--metadata", "tier=gold", "--metadata", "crm=7", "--reference", "Ann")
    assert found("--metadata", "tier=gold") == found("--reference", "Ann") == [name]

    answer("account", "update", name, "--metadata", "tier=lead", "--remove", "crm")

    assert (found("--metadata", "tier=gold"), found("--metadata", "tier=lead")) == ([], [name])
    assert answer("account", "show", name)["metadata"] == {"tier": "lead"}


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ('{"transfer": {"id": "t", "amount": 5}}', "expected id, debit_account, credit_account, amount_minor"),
        ('{"transaction": {"legs": []}}', "has no id"),
        ('{"transfer": {"id": "first"}}', "an earlier line has the id"),
        ('{"transfer": {"id": "t", "amount_minor": 9.5}}', "amount_minor: Expected"),
        ("[", "line 2"),
    ],
)
def test_a_file_with_a_wrong_line_sends_nothing(line, complaint):
    Path("in.jsonl").write_text('{"transfer": {"id": "first", "amount_minor": 1}}\n' + line)

    done = raftpay("transaction", "load", "in.jsonl")

    assert (done.exit_code, complaint in done.stderr) == (ExitCode.USAGE, True), done.stderr


def test_a_chain_fails_as_a_whole_wherever_it_is_in_a_file():
    poor, market, seller = open_account("EUR", "--no-overdraft"), open_account(), open_account()
    legs = [(poor, market, ["linked"]), (market, seller, ["linked"]), (market, seller, [])] * 170
    lines = [
        {"id": f"chain-{n}", "debit_account": debit, "credit_account": credit, "amount_minor": 5, "flags": flags}
        for n, (debit, credit, flags) in enumerate(legs)
    ]
    Path("in.jsonl").write_text("\n".join(json.dumps({"transfer": line}) for line in lines))

    assert "0 created, 0 existed already, 510 refused" in raftpay("transaction", "load", "in.jsonl").stdout


def test_a_limit_of_zero_in_a_json_line_is_a_limit():
    answer(
        "transaction", "load", "--line", '{"account": {"id": "zero", "currency": "EUR", "overdraft_limit_minor": 0}}'
    )

    assert "exceeds_credits" in raftpay("transfer", "zero", open_account(), "0.01").stderr


def test_tail_resumes_at_its_cursor_file():
    ann, shop = open_account(), open_account()
    assert items("--after", "end", "--cursor-file", "at") == []
    answer("transfer", ann, shop, "2.00", "--pending", "--maker-only", "--id", "held", "--reference", "a\x1b[2J")
    answer("account", "freeze", ann)
    shown = raftpay("tail", "--no-follow", "--after", Path("at").read_text().strip())

    held, frozen, *_, audited = items("--after", "start", "--cursor-file", "at")

    assert (held["transfer"]["flags"], held["balances"][ann]["debits_pending"]) == (["pending", "maker_only"], 200)
    assert (frozen["kind"], frozen["account_id"], frozen["by"]) == ("account.frozen", ann, "(local)")
    assert f"held  {ann} -> {shop}  2.00 EUR  a\\x1b[2J" in shown.stdout
    assert f"--after {audited['cursor']}" in shown.stderr
    assert items("--cursor-file", "at") == []


def test_tail_waits_and_says_where_it_stopped():
    open_account()
    command = [sys.executable, "-m", "raftpay_cli", "tail", "--json", "--after", items()[-1]["cursor"]]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as tail:
        try:
            for _ in range(2):
                name = open_account()
                assert json.loads(tail.stdout.readline())["account_id"] == name
        finally:
            tail.send_signal(signal.SIGINT)

        assert "To continue: --after" in tail.stderr.read()
    assert tail.returncode == ExitCode.INTERRUPTED


def test_tail_saves_its_cursor_in_the_target_of_a_link():
    Path("at").symlink_to("volume-at")
    assert items("--after", "end", "--cursor-file", "at") == []
    name = open_account()

    Path("at").unlink()
    Path("at").symlink_to("volume-at")

    assert name in [item["account_id"] for item in items("--after", "end", "--cursor-file", "at")]


def test_tail_does_not_skip_to_the_end_because_its_cursor_file_is_missing():
    refused = raftpay("tail", "--cursor-file", "at")

    assert refused.exit_code == ExitCode.USAGE
    assert "say where to begin" in " ".join(refused.stderr.split())
    assert items("--after", "end", "--cursor-file", "at") == []
    assert Path("at").exists()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a pipe's writer how much is unread")
def test_tail_prints_again_what_its_reader_has_left_in_the_pipe():
    assert items("--after", "end", "--cursor-file", "at") == []
    name = open_account()
    command = [sys.executable, "-m", "raftpay_cli", "tail", "--json", "--no-follow", "--cursor-file", "at"]

    with subprocess.Popen(command, stdout=subprocess.PIPE, bufsize=0) as tail:
        assert tail.stdout.read(1) == b"{"

    assert name in [item["account_id"] for item in items("--cursor-file", "at")]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a socket's writer how much is unread")
@pytest.mark.parametrize("is_read", [False, True])
def test_tail_prints_again_only_what_its_reader_has_left_in_a_socket(is_read):
    assert items("--after", "end", "--cursor-file", "at") == []
    name = open_account()
    command = [sys.executable, "-m", "raftpay_cli", "tail", "--json", "--no-follow", "--cursor-file", "at"]
    reader, writer = socket.socketpair()

    with subprocess.Popen(command, stdout=writer), reader:
        writer.close()
        assert reader.recv(1) == b"{"
        while is_read and reader.recv(4096):
            pass

    assert (name in [item["account_id"] for item in items("--cursor-file", "at")]) != is_read


def test_tail_lets_go_of_its_cursor_file_when_its_reader_has_died():
    assert items("--after", "end", "--cursor-file", "at") == []
    open_account()
    command = [sys.executable, "-m", "raftpay_cli", "tail", "--json", "--cursor-file", "at"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as orphan:
        try:
            assert orphan.stdout.readline()
            orphan.stdout.close()

            assert items("--cursor-file", "at", "--deadline", "30") == []
            assert orphan.wait(30) == ExitCode.OK
        finally:
            orphan.kill()


def test_a_named_pipe_without_a_reader_has_not_lost_it_for_good():
    os.mkfifo("events")
    reader = os.open("events", os.O_RDONLY | os.O_NONBLOCK)
    asks = "import sys; from raftpay_cli import streams; streams.secure(); sys.exit(10 + streams.has_lost_reader())"
    with Path("events").open("wb") as named:
        os.close(reader)
        assert subprocess.run([sys.executable, "-c", asks], stdout=named, check=False).returncode == 10

    reader, unnamed = os.pipe()
    os.close(reader)
    with os.fdopen(unnamed, "wb") as pipe:
        assert subprocess.run([sys.executable, "-c", asks], stdout=pipe, check=False).returncode == 11


def test_tail_shows_a_unit_that_was_recorded_after_its_start():
    assert items("--after", "end", "--cursor-file", "at") == []
    command = [sys.executable, "-m", "raftpay_cli", "tail", "--cursor-file", "at"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as tail:
        try:
            for unit in ("TAIL.A", "TAIL.B"):
                answer("unit", "set", unit, "2")
                answer("transfer", open_account(unit), open_account(unit), "1.50", "--id", f"paid-in-{unit}")

                assert f" 1.50 {unit}" in next(line for line in tail.stdout if f"paid-in-{unit}" in line)
        finally:
            tail.kill()


def test_an_empty_file_is_loaded_if_that_is_allowed():
    Path("in.jsonl").touch()

    assert answer("transaction", "load", "in.jsonl", "--allow-empty")["created"] == 0


def test_a_file_with_only_a_header_succeeds_with_a_warning():
    Path("header-only.csv").write_text("id,debit_account,credit_account,amount,currency\n")

    done = raftpay("pay", "header-only.csv")

    assert (done.exit_code, "has a header, but no payments" in done.stderr) == (0, True)


def test_a_pause_ends_by_the_clock_of_the_ledger(monkeypatch):
    real_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() - 7200 * 10**9)

    until_ns = answer("maintenance", "--for", "1h")["until"]
    answer("maintenance", "--end")

    assert (until_ns - real_ns()) / 10**9 == pytest.approx(3600, abs=60)


def test_a_new_offset_warns_that_past_transfers_may_change_their_day():
    open_account()
    assert raftpay("period", "offset", "+00:00").stderr == ""

    done = raftpay("period", "offset", "+00:01")
    answer("period", "offset", "+00:00")

    assert "before its payment" in done.stderr
