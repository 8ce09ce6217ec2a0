"""With --key COLUMN --run NAME, each key is paid at most once under that name."""

import json
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import xlsxwriter

from raftpay.errors import ConfigError
from raftpay.payment_files import Layout, Noun, PayOptions, check_file, pay_file
from raftpay.payment_files.register import FileRegister
from tests.manual import ROOT
from tests.payment_files.back_office import DAY_NS, HEADER
from tests.payment_files.file_reader import events, read, rejections

KEYED = ("--key", "Nr", "--run", "2026-12")
TOP = "Nr," + HEADER
ANN = "17,firm,ann,100,EUR,Wage\n"
BOB = "18,firm,bob,200,EUR,Wage\n"
CHO = "19,firm,cho,300,EUR,Wage\n"


def pay(office, name, lines, *flags):
    office.path = office.path.with_name(f"{name}.csv")
    return office.pay(TOP + lines, *flags)


def ids(text, key="Nr", run="2026-12"):
    batches = read(text.encode(), layout=Layout(key=key), run=run)
    assert rejections(batches) == []
    return [payment.id for payment in events(batches)]


@pytest.mark.parametrize("days", [0, 7, 4000])
@pytest.mark.parametrize("name", ["wages", "wages (1)"])
@pytest.mark.parametrize("files", [[CHO + BOB + ANN], [ANN, BOB + CHO], [CHO, ANN + CHO]])
def test_a_sorted_split_or_longer_file_pays_only_its_new_keys(office, days, name, files):
    assert pay(office, "wages", ANN + BOB, *KEYED) == 0
    office.node.ahead_ns = days * DAY_NS

    assert [pay(office, name, lines, *KEYED) for lines in files] == [0] * len(files)
    assert office.has("ann", "bob", "cho") == [100, 200, 300]


@pytest.mark.medium
def test_the_example_of_the_manual_pays_everybody_once(office, monkeypatch, processes):
    section = (ROOT / "docs/payment-files/pay.md").read_text().partition("## Pay by key")[2].partition("\n## ")[0]
    table, script = re.findall(r"```\w*\n(.*?)```", section, re.DOTALL)
    monkeypatch.chdir(office.path.parent)
    office.path.with_name("wages.csv").write_text(table)

    for line in script.splitlines():
        if line.startswith("raftpay "):
            assert office.run(shlex.split(line, comments=True)[1:]) == 0
        else:
            subprocess.run(line, shell=True, check=True)

    assert "2 keys were paid before" in office.said
    assert office.has("ann", "bob", "cho") == [2000, 1500, 900]


def test_the_summary_counts_the_keys_that_were_paid_before(office):
    pay(office, "wages", ANN + BOB, *KEYED)
    assert "key of its own" not in office.said

    assert pay(office, "more", ANN + BOB + CHO, *KEYED) == 0
    assert "2 keys were paid before under --run 2026-12, and not again." in office.said
    assert "A second payment needs a key of its own." in office.said


def test_the_same_file_again_is_already_done(office):
    pay(office, "wages", ANN, *KEYED)

    assert office.pay(None, *KEYED) == 6
    assert "A second payment needs a key of its own. Another period needs a --run name of its own." in office.said


def test_the_same_file_under_another_name_of_the_run_is_other_payments(office):
    pay(office, "wages", ANN, *KEYED)

    assert office.pay(None, "--key", "Nr", "--run", "2027-01") == 0
    assert office.pay(None, *KEYED) == 6
    assert office.has("ann") == [200]


@pytest.mark.parametrize(
    ("changed", "result"),
    [
        ("17,firm,ann,101,EUR,Wage\n", "exists_with_different_amount"),
        ("17,firm,bob,100,EUR,Wage\n", "exists_with_different_credit_account"),
        ("17,firm,ann,100,EUR,Bonus\n", "exists_with_different_reference"),
    ],
)
def test_a_changed_line_under_a_paid_key_is_reported_and_not_paid(office, changed, result):
    pay(office, "first", ANN, *KEYED)

    assert pay(office, "salaries", changed + CHO, *KEYED, "--retry-refused") == 1
    ((line, _, reported, _, advice),) = office.report()
    assert (line, reported.removesuffix("_id")) == ("2", result)
    assert "pay only the difference, with a key of its own" in advice
    assert office.has("ann", "bob", "cho") == [100, 0, 300]


def test_a_refused_key_is_retried_from_any_file_and_paid_once(office):
    owed = "17,poor,ann,5,EUR,Wage\n"
    assert pay(office, "salaries", owed + BOB, *KEYED) == 1
    assert "with --retry-refused, and with the same --key and --run" in office.report()[0][4]
    office.fund()
    office.node.ahead_ns = 200 * DAY_NS

    assert pay(office, "rest", owed, *KEYED) == 1
    assert pay(office, "rest", owed, *KEYED, "--retry-refused") == 0
    assert pay(office, "salaries", owed + BOB, *KEYED, "--retry-refused") == 0
    assert office.has("ann", "bob") == [5, 200]


SPELLINGS = [
    ("17", "0017"),
    ("17", " 17 "),
    ("17", "17.0"),
    ("17", '"17,00"'),
    ("17", '="0017"'),
    ("17", "\uff11\uff17"),
    ("ab 17", "AB17"),
    ("Müller", "MU\u0308LLER"),
]


@pytest.mark.parametrize(("one", "other"), SPELLINGS)
def test_keys_that_differ_only_in_spelling_are_one_key(one, other):
    assert ids(TOP + ANN.replace("17", one)) == ids(TOP + ANN.replace("17", other))


@pytest.mark.parametrize(
    ("one", "other"), [("17", "170"), ("1.1", "1.10"), ("1", "1.000"), ("17", "17/2"), ("a0", "a")]
)
def test_other_keys_are_two(one, other):
    assert len(set(ids(TOP + ANN.replace("17", one) + ANN.replace("17", other)))) == 2


@pytest.mark.parametrize("flags", [[], ["--check"], ["--skip-malformed"]])
@pytest.mark.parametrize(("one", "other"), [("17", "17"), ("17", "0017"), ("a", "A"), ("a b", "ab")])
def test_two_lines_with_one_key_stop_the_file(office, one, other, flags):
    assert pay(office, "wages", ANN.replace("17", one) + CHO + BOB.replace("18", other), *KEYED, *flags) == 2
    assert "lines 2 and 4 have the same key, and nothing was sent" in office.said
    assert office.node.created == []


@pytest.mark.parametrize(
    ("cell", "reason"),
    [(" ", "is empty"), ("1.23457E+15", "has rounded a long number"), ("1\u200b7", "invisible or unknown character")],
)
def test_a_line_without_a_usable_key_is_malformed(office, cell, reason):
    assert pay(office, "wages", ANN.replace("17", cell) + BOB, *KEYED) == 2
    assert "the key 'Nr'" in office.said
    assert reason in office.said


def test_the_order_and_the_spelling_of_the_key_s_columns_do_not_matter():
    first = ids("Nr,Art," + HEADER + "17,a,firm,ann,1,EUR,\n", key=("Nr", "Art"))

    assert ids("ART,nr.," + HEADER + "a,17,firm,ann,1,EUR,\n", key=("Nr", 1)) == first
    assert ids("Nr,Art," + HEADER + "a,17,firm,ann,1,EUR,\n", key=("Nr", "Art")) != first
    assert ids("Nr,Art," + HEADER + "1,7a,firm,ann,1,EUR,\n", key=("Nr", "Art")) != first


def test_a_column_can_be_both_the_key_and_a_field():
    (payment,) = events(read(HEADER.encode() + b"firm,ann,1,EUR,R-7\n", layout=Layout(key="reference"), run="bills"))

    assert payment.reference == "R-7"
    assert [payment.id] == ids(TOP + "r-7,firm,bob,2,EUR,\n", run="bills")


def workbook(tmp_path, number_format):
    with xlsxwriter.Workbook(tmp_path / "wages.xlsx") as book:
        sheet = book.add_worksheet()
        sheet.write_row(0, 0, TOP.strip().split(","))
        sheet.write_row(1, 1, ["firm", "ann", 100, "EUR", "Wage"])
        sheet.write_number(1, 0, 17, book.add_format({"num_format": number_format}))
    return check_file(PayOptions(tmp_path / "wages.xlsx", run="2026-12", layout=Layout(key="Nr")))


@pytest.mark.medium
@pytest.mark.parametrize("number_format", ["General", "000000", "0.00"])
def test_a_workbook_gives_the_ids_of_its_csv(tmp_path, processes, number_format):
    assert [payment.id for _, payment in workbook(tmp_path, number_format).first_events] == ids(TOP + ANN)


@pytest.mark.medium
def test_a_key_that_a_workbook_shows_as_another_one_is_malformed(tmp_path, processes):
    (rejection,) = workbook(tmp_path, '"P-"0').first_rejections

    assert "the key is shown as 'P-17', but the cell holds 17" in rejection.reason


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        (TOP + ANN, ["--key", "Nr"], "--key needs --run"),
        (TOP + ANN, [*KEYED, "--rest", "1-abcd"], "leave out --rest"),
        (TOP + ANN, ["--key", "Nummer", "--run", "a"], "--key Nummer, but the header has only Nr, debit_account"),
        (TOP + ANN, ["--key", "amount", "--run", "a"], "a corrected amount would be paid again"),
        ("Nr," + TOP + "1," + ANN, KEYED, "a name that no other column has"),
        ("id," + TOP + "a," + ANN, KEYED, "remove or rename that column instead"),
        ("id," + HEADER + ANN, ["--key", "id", "--run", "a"], "has a column of ids"),
        ("<?xml version='1.0'?><Document/>", KEYED, "--run, --key and --rest are for tables"),
    ],
)
def test_a_key_that_cannot_identify_the_payments_is_refused(office, text, flags, message):
    assert office.pay(text, *flags) == 2
    assert message in office.said
    assert office.node.created == []


def test_a_file_of_accounts_takes_no_key(tmp_path):
    with pytest.raises(ConfigError, match="a key is for payments"):
        check_file(PayOptions(tmp_path / "accounts.csv", noun=Noun.ACCOUNTS, layout=Layout(key="id")))


@pytest.mark.parametrize("setting", ['"Nr"', '["Nr"]', "1"])
def test_a_profile_and_the_options_of_a_program_give_the_key_too(office, setting):
    profile = office.path.with_name("payroll.toml")
    profile.write_text(f"key = {setting}\n")
    pay(office, "wages", ANN, *KEYED)

    assert pay(office, "longer", ANN + BOB, "--profile", str(profile), "--run", "2026-12") == 0
    office.path.write_text(TOP + ANN + BOB + CHO)
    summary = pay_file(PayOptions(office.path, [office.node.address], run="2026-12", layout=Layout(key="Nr")))

    assert (summary.created, summary.exists) == (1, 2)
    assert office.has("ann", "bob", "cho") == [100, 200, 300]


@pytest.mark.parametrize(
    ("first", "second", "used"),
    [
        (["--key", "Nr"], ["--key", "Nr", "--key", "reference"], "--key nr"),
        (["--key", "Nr"], [], "--key nr"),
        ([], ["--key", "Nr"], "no --key"),
    ],
)
def test_a_name_cannot_change_its_key(office, first, second, used):
    pay(office, "wages", ANN, "--run", "2026-12", *first)
    office.node.ahead_ns = 400 * DAY_NS

    assert pay(office, "other", BOB + ANN, "--run", "2026-12", *second) == 2
    assert f"--run 2026-12 was begun with {used}, and nothing was sent" in office.said
    assert office.has("ann", "bob") == [100, 0]


def test_a_name_with_ids_cannot_get_a_key(office):
    office.pay("id," + HEADER + ANN, "--run", "2026-12")

    assert pay(office, "other", ANN, *KEYED) == 2
    assert "was begun with no --key" in office.said


@pytest.mark.parametrize(("first_key", "second_key"), [((), "Nr"), ("Nr", ()), ("Nr", "credit_account")])
def test_of_two_keys_that_begin_a_name_at_once_only_one_pays(office, monkeypatch, first_key, second_key):
    def run(name, lines, key):
        path = office.path.with_name(name)
        path.write_text(TOP + lines)
        return pay_file(PayOptions(path, [office.node.address], run="2026-12", layout=Layout(key=key)))

    begin = FileRegister.begin

    async def begin_second(register, *arguments):
        monkeypatch.setattr(FileRegister, "begin", begin)
        with ThreadPoolExecutor() as pool:
            pool.submit(run, "first.csv", ANN, first_key).result()
        return await begin(register, *arguments)

    monkeypatch.setattr(FileRegister, "begin", begin_second)

    with pytest.raises(ConfigError, match="was begun with"):
        run("second.csv", BOB + ANN, second_key)
    assert office.has("ann", "bob") == [100, 0]


@pytest.mark.parametrize(("name", "message"), [("wages", "give the same --key and --run"), ("copy", "shares payments")])
def test_the_safety_net_stops_whoever_forgets_both_options(office, name, message):
    pay(office, "wages", ANN + BOB, *KEYED)

    assert pay(office, name, BOB + ANN + CHO) == 2
    assert message in office.said


def test_a_keyed_file_needs_no_search(office):
    pay(office, "wages", ANN, *KEYED)
    office.node.ahead_ns = 30 * DAY_NS
    office.node.lacks_history = True

    assert pay(office, "more", ANN + BOB, *KEYED) == 0
    assert office.has("ann", "bob") == [100, 200]


@pytest.mark.parametrize(
    ("text", "flags", "guarantee", "sentence"),
    [
        ("id," + HEADER + ANN, [], "ids", "Guarantee: each id is paid at most once"),
        (TOP + ANN, KEYED, "key", "Guarantee: each key is paid at most once under this --run name"),
        (TOP + ANN, ["--run", "2026-12"], "run", "files with this --run name are compared at any age"),
        (TOP + ANN, [], "file", "only a safety net stops an edited copy"),
    ],
)
def test_check_says_which_guarantee_applies(office, text, flags, guarantee, sentence):
    assert office.pay(text, "--check", *flags) == 0
    assert sentence in office.said

    office.run(["--json", "pay", str(office.path), "--check", *flags])
    assert json.loads(office.said)["guarantee"] == guarantee
