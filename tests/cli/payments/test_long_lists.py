"""The shortcuts of long lists give the same output as the plain ways, and the commands start with little work."""

import csv
import io
import json
import subprocess
import sys
from contextlib import redirect_stdout
from itertools import product

import duckdb
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from rich.console import Console
from rich.table import Table

from raftpay import Account, Client, Transfer, TransferFlag
from raftpay.analytics.sql import run_sql
from raftpay.client import new_id
from raftpay.model import Change, ChangePage
from raftpay.payment_files import csv_writer
from raftpay_cli.output import json_lines, json_text, key_value_table, styled_word, table
from raftpay_cli.parts import Text, literal_text
from raftpay_cli.payments.sql import _csv_page
from raftpay_cli.payments.tail import _print_page
from raftpay_cli.safe_table import SafeTable
from tests.cli.payments.commands import raftpay

# Formulas, separators, controls, blanks, joiners, and wide, combining and right-to-left characters.
HOSTILE = st.text(
    "'=+-@\uff1d,;\" \\\t\r\n\0\x1b\x7f\x85\xa0\u3000\u2028\u202e\u200d\ufe0f\u0301\u240a1.Eaü漢❤😀[]", max_size=6
)
HARMLESS = st.sampled_from(["", "rent", "-5", "-0.05", "a, b", 'the "x"', "漢字", " a "])
NUMBERS = st.integers(-(2**127), 2**128)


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
        [capture, payer, "post", "", "2.00", "7.00", "", "EUR", "", "", ""],
        [hold, payer, "pending, posted", "", "", "5.00", "", "EUR", "3.00", "", "0.00"],
        [paid, payer, "", "", "5.00", "5.00", "'=rent", "EUR", "", "", ""],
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


@given(
    st.data(), st.lists(st.sampled_from([HOSTILE, HARMLESS, NUMBERS, st.none() | st.floats() | st.dates() | HOSTILE]))
)
def test_a_page_of_csv_is_what_the_standard_library_writes_for_its_escaped_cells(data, columns):
    rows = data.draw(st.lists(st.tuples(*columns), max_size=4)) if columns else []
    expected = io.StringIO(newline="")

    escaped = ([csv_writer.escape_cell(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)
    csv.writer(expected).writerows(escaped)

    assert csv_writer.csv_of_rows(rows) == expected.getvalue()


def test_neither_test_of_many_cells_at_once_lets_a_risky_cell_pass():
    characters = [chr(number) for number in (*range(0x3001), *range(0xFE00, 0xFF21))]
    cells = [*characters, *(f"{character}=1" for character in characters)]
    cells += [*map("".join, product("'=-@ \n,;\"1.a\u240a", repeat=3)), "1E+15", "-1\n", "-1.", "-1.1.1"]
    risky = [cell for cell in cells if csv_writer.escape_cell(cell) != cell]

    passed = duckdb.execute(
        "SELECT cell FROM unnest(?) AS cells(cell) WHERE NOT regexp_matches(',a,' || cell || ',a', ?)",
        [risky, csv_writer.MAY_BE_RISKY_RE2],
    )

    assert len(risky) > 1000
    assert passed.fetchall() == []
    assert [cell for cell in risky if not csv_writer._may_need_escaping(["a", cell, "a"])] == []


@pytest.mark.medium
@pytest.mark.parametrize(
    "query",
    [
        """SELECT *, -7 FROM unnest(['a', '', NULL, '=1', 'a,b', '"', e'a\\r\\nb', '-5', '漢', ' @', 'a;=1', 'z'])""",
        "SELECT * FROM unnest(['漢;', '', NULL]); -- A line with one empty cell is quoted.",
        """SELECT true, NULL::BOOLEAN, '{"a": [1, 2]}'::JSON AS a, 'É,x' COLLATE NOCASE.NOACCENT AS a""",
        f"SELECT {2**127 - 1}::HUGEINT, {1 - 2**127}::HUGEINT, {2**128 - 1}::UHUGEINT, NULL::BIGINT",
        "SELECT d::DATE FROM unnest(['0001-01-01', '10000-01-01', '-0044-03-15', '-infinity', NULL]) AS t(d)",
        "SELECT t::TIMESTAMP_NS FROM unnest(['1969-12-31 23:59:59.000000001', '-infinity', NULL]) AS t(t)",
        "SELECT range, CASE WHEN range % 3 = 0 THEN '=a' END FROM range(5000) ORDER BY hash(range)",
        "DESCRIBE transfers",
        "SHOW TABLES",
    ],
)
def test_duckdb_writes_the_same_csv_as_python(tmp_path, query):
    by_duckdb, by_python = (run_sql(tmp_path, [], query, is_for_csv=is_for_csv) for is_for_csv in (True, False))
    rows = list(by_duckdb.rows)

    assert any(isinstance(row, str) for row in rows)
    assert by_duckdb.columns == by_python.columns
    assert _csv_page(rows) == _csv_page(list(by_python.rows))


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
@given(st.lists(st.dictionaries(HOSTILE, st.none() | NUMBERS | HOSTILE | st.lists(HARMLESS, max_size=2), max_size=3)))
def test_a_page_of_json_lines_is_that_of_single_documents(encoding, records):
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), encoding)):
        assert json_lines(records) == "\n".join(map(json_text, records))


CELLS = HARMLESS | HOSTILE | st.builds(Text, HOSTILE, st.sampled_from(["", "dim"])) | st.just(styled_word("down"))


@given(
    st.lists(st.tuples(CELLS, CELLS) | st.tuples(CELLS, CELLS, CELLS), max_size=3), st.integers(15, 60), st.booleans()
)
@example(rows=[("a ", "1 ", styled_word("open")), ("漢字❤\ufe0f", "e\u0301", "")], width=80, is_terminal=True)
def test_a_table_looks_as_if_rich_had_laid_out_each_cell(rows, width, is_terminal):
    shown = table("id", "amount", "state", right=["amount"], title="Some accounts")
    for row in rows:
        shown.add_row(*row)
    by_rich = SafeTable(shown)
    by_rich.__class__ = Table

    def printed(part):
        Console(file=(file := io.StringIO()), width=width, force_terminal=is_terminal, color_system=colours).print(part)
        return file.getvalue()

    colours = "standard" if is_terminal else None
    assert printed(SafeTable(shown)) == printed(by_rich)


@given(st.lists(st.tuples(CELLS, CELLS), max_size=3), st.none() | HARMLESS | HOSTILE, st.integers(15, 60))
@example(rows=[("a ", "1 "), ("漢字", styled_word("open"))], title="Totals", width=80)
def test_what_is_printed_without_rich_looks_as_if_rich_had_printed_it(rows, title, width):
    listed = table("id", "amount", right=["amount"], title=title)
    for row in rows:
        listed.add_row(*row)

    for part in (listed, key_value_table(rows), *(literal_text(cell) for cell, _ in rows)):
        by_rich = Console(file=(file := io.StringIO()), width=width, markup=False, emoji=False, force_terminal=False)
        by_rich.print(part if isinstance(part, Text) else SafeTable(part))
        assert part.try_plain(width) in (None, file.getvalue())


def test_a_table_keeps_its_column_lines_if_stdout_is_not_unicode():
    shown = table("id", "amount", right=["amount"])
    shown.add_row("a", "1")

    Console(file=(file := io.TextIOWrapper(io.BytesIO(), encoding="latin-1")), width=80).print(SafeTable(shown))

    assert file.buffer.getvalue().splitlines() == [b"id |amount ", b"---+-------", b"a  |     1 "]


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


@pytest.mark.parametrize("count", [0, 1, 40, 41, 1000])
def test_tail_prints_each_event_of_a_page_on_one_line(capsys, count):
    changes = [Change(number, f"7-{number}-0", "admin.acted", 1, act="a\nb") for number in range(count)]

    _print_page(ChangePage(changes, "7-1000-0", is_end=True), "start", is_json=True)

    *lines, rest = capsys.readouterr().out.split("\n")
    assert ([json.loads(line)["sequence"] for line in lines], rest) == ([*range(count)], "")


def test_account_show_starts_without_pay_and_then_collects_garbage_again(processes):
    program = (
        "import atexit, gc, sys; from raftpay_cli.root import main; sys.argv[1:] = ['account', 'show', '--help'];"
        "loaded = lambda: {'raftpay_cli.payments.pay', 'raftpay_cli.payments.transaction'} & set(sys.modules);"
        "atexit.register(lambda: print(loaded(), gc.isenabled(), gc.get_freeze_count() > 0, file=sys.stderr)); main()"
    )

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert ended.stderr == "set() True True\n"


@pytest.mark.parametrize(
    ("command", "unneeded"),
    [
        (
            "reports",
            [
                "rich",
                "difflib",
                "statistics",
                "raftpay.payment_files.iso20022.processor",
                "raftpay.payment_files.iso20022.xml_parser",
            ],
        ),
        ("sql", ["rich", "pysyncobj", "raftpay.client.async_client"]),
    ],
)
def test_a_command_starts_without_libraries_that_it_may_not_need(processes, command, unneeded):
    program = f"import sys, raftpay_cli.payments.{command}; print(*sys.modules)"

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)

    assert set(ended.stdout.split()) & set(unneeded) == set()


@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_the_help_of_account_lists_the_commands_that_are_loaded_late(flag):
    first_words = {line.split()[0] for line in raftpay("account", flag).stdout.splitlines() if line.strip()}

    assert {"close", "load", "show"} <= first_words
