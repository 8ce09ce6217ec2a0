"""The shortcuts of long lists give the same output as the plain ways, and the commands start with little work."""

import csv
import io
import json
import subprocess
import sys
from itertools import product

import pytest

from raftpay import Account, Client, Transfer, TransferFlag
from raftpay.client import new_id
from raftpay.payment_files import csv_writer
from raftpay_cli.output import json_text
from tests.cli.payments.commands import raftpay


@pytest.mark.usefixtures("this_cluster")
def test_a_history_as_csv_looks_up_no_transfer(cluster, monkeypatch):
    payer, shop, paid, hold, capture = (new_id() for _ in range(5))
    with Client(cluster.addresses) as client:
        client.create_accounts([Account(payer, "EUR"), Account(shop, "EUR")])
        made = [
            Transfer(paid, payer, shop, 500, reference="=rent"),
            Transfer(hold, payer, shop, 300, flags=TransferFlag.PENDING),
            Transfer(capture, "", "", 200, flags=TransferFlag.POST_PENDING, target_id=hold),
        ]
        assert client.create_transfers(made).are_ok
    looked_up, lookup = [], Client.lookup_transfers
    monkeypatch.setattr(Client, "lookup_transfers", lambda self, ids: looked_up.extend(ids) or lookup(self, ids))

    _, *rows = csv.reader(io.StringIO(raftpay("history", shop, "--format", "csv").stdout))

    assert [row[1:] for row in rows] == [
        [capture, payer, "post", "", "2.00", "7.00", "", "EUR"],
        [hold, payer, "pending, posted", "", "3.00", "5.00", "", "EUR"],
        [paid, payer, "", "", "5.00", "5.00", "'=rent", "EUR"],
    ]
    assert looked_up == []


@pytest.mark.usefixtures("this_cluster")
def test_sql_as_csv_has_a_text_for_each_type():
    query = "SELECT true, false, NULL, 7, 1.5::DOUBLE, 0.50, '=a', [true, NULL], {'a': 1}, DATE '2026-01-31'"

    _, row = csv.reader(io.StringIO(raftpay("sql", query, "--format", "csv").stdout))

    assert row == ["true", "false", "", "7", "1.5", "0.50", "'=a", "[true, null]", '{"a": 1}', "2026-01-31"]


def test_the_quick_test_of_a_cell_lets_nothing_pass_that_the_patterns_match():
    blanks = [character for character in map(chr, range(0x3001)) if character.isspace()]
    cells = [*map("".join, product("'=+-@\uff1d \t\x85;\"1a\u240a", repeat=3)), "1E+15", "1,5e+15 ", "a;=1"]
    cells += [f"{blank}=1" for blank in blanks]

    for cell in cells:
        is_risky = csv_writer._RISKY.search(cell) or csv_writer._AFTER_SEMICOLON.search(cell)
        assert (csv_writer.escape_cell(cell) != cell) == bool(is_risky and cell != "-11"), cell


@pytest.mark.parametrize(
    "value",
    [
        {"a": [], "b": {}, "c": [{"d": (1, None, True)}], 5: 'ü"\\\n, : [x]'},
        [2**200, -(2**64), 1e16, 1e-7, 0.1, -0.0],
        [float("nan"), float("inf")],
        "text",
    ],
)
def test_indented_json_is_that_of_the_standard_library(value):
    assert json_text(value, indent=2) == json.dumps(value, indent=2, ensure_ascii=False)


@pytest.mark.parametrize(("text", "escaped"), [("\x7f\x9b\u202e", r"\u007f\u009b\u202e"), ("\ud800", r"\ud800")])
def test_indented_json_cannot_control_a_terminal(text, escaped):
    assert json_text([text], indent=2) == f'[\n  "{escaped}"\n]'


def test_account_show_starts_without_pay_and_then_collects_garbage_again(processes):
    program = (
        "import atexit, gc, sys; from raftpay_cli.root import main; sys.argv[1:] = ['account', 'show', '--help'];"
        "loaded = lambda: {'raftpay_cli.payments.pay', 'raftpay_cli.payments.transaction'} & set(sys.modules);"
        "atexit.register(lambda: print(loaded(), gc.isenabled(), gc.get_freeze_count() > 0, file=sys.stderr)); main()"
    )

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert ended.stderr == "set() True True\n"


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_the_help_of_account_lists_the_commands_that_are_loaded_late(flag):
    first_words = {line.split()[0] for line in raftpay("account", flag).stdout.splitlines() if line.strip()}

    assert {"close", "load", "show"} <= first_words
