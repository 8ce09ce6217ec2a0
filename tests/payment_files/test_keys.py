"""With --run NAME --new --key COLUMN, each key is paid at most once under that name."""

import json
import re
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import xlsxwriter

from raftpay.errors import ConfigError
from raftpay.payment_files import Layout, Noun, PayOptions, check_file, pay_file
from raftpay.payment_files.register import FileRegister
from tests.docs.manual import block
from tests.harness.tables import table
from tests.payment_files.back_office import DAY_NS, HEADER, new_run
from tests.payment_files.file_reader import items, read, rejections
from tests.payment_files.scripted_node import Fate

KEYED = new_run("2026-12", "Nr")
LATER = ("--run", "2026-12")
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
    return [payment.id for payment in items(batches)]


@pytest.mark.parametrize("days", [0, 7, 4000])
@pytest.mark.parametrize("name", ["wages", "wages (1)"])
@pytest.mark.parametrize("files", [[CHO + BOB + ANN], [CHO, BOB + ANN], [CHO, ANN + CHO + BOB]])
def test_a_sorted_split_or_longer_file_pays_only_its_new_keys(office, days, name, files):
    assert pay(office, "wages", ANN + BOB, *KEYED) == 0
    office.node.ahead_ns = days * DAY_NS

    assert [pay(office, name, lines, *LATER) for lines in files] == [0] * len(files)
    assert office.has("ann", "bob", "cho") == [100, 200, 300]


@pytest.mark.medium
def test_the_example_of_the_manual_pays_everybody_once(office, monkeypatch, processes):
    monkeypatch.chdir(office.path.parent)
    office.path.with_name("wages.csv").write_text(block("wages-file"))

    for line in block("pay-by-key").splitlines():
        if line.startswith("raftpay "):
            assert office.run(shlex.split(line, comments=True)[1:]) == 0
        else:
            subprocess.run(line, shell=True, check=True)

    assert "2 keys were paid before" in office.said
    assert office.has("ann", "bob", "cho") == [2000, 1500, 900]


def test_the_summary_counts_the_keys_that_were_paid_before(office):
    pay(office, "wages", ANN + BOB, *KEYED)
    assert "of its own" not in office.said

    assert pay(office, "more", ANN + BOB + CHO, *LATER) == 0
    assert "2 keys were paid before under --run 2026-12, and not again." in office.said
    assert "A second payment needs a key or a run of its own." in office.said


def test_the_same_file_again_is_already_done(office):
    pay(office, "wages", ANN, *KEYED)

    assert office.pay(None, *KEYED) == 6
    assert (
        "A second payment needs a key or a run of its own. Another period needs a --run name of its own." in office.said
    )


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

    assert pay(office, "salaries", changed + CHO, *LATER, "--retry-refused") == 1
    ((line, _, reported, _, advice),) = office.report()
    assert (line, reported.removesuffix("_id")) == ("2", result)
    assert "pay only the difference" in advice
    assert office.has("ann", "bob", "cho") == [100, 0, 300]


def test_a_refused_key_is_retried_from_any_file_and_paid_once(office):
    owed = "17,poor,ann,5,EUR,Wage\n"
    assert pay(office, "salaries", owed + BOB, *KEYED) == 1
    assert "with --retry-refused, and with the same --run" in office.report()[0][4]
    office.fund()
    office.node.ahead_ns = 200 * DAY_NS

    assert pay(office, "rest", owed, *LATER) == 1
    assert pay(office, "rest", owed, *LATER, "--retry-refused") == 0
    assert pay(office, "salaries", owed + BOB, *KEYED, "--retry-refused") == 0
    assert office.has("ann", "bob") == [5, 200]


def numbered(*lines, start=1):
    return "".join(f"{number},{line},EUR,Wage\n" for number, line in enumerate(lines, start))


@table(
    "first, later",
    {
        "inserted": (["firm,ann,1", "firm,cho,3"], ["firm,ann,1", "firm,bob,3", "firm,cho,3"]),
        "inserted and raised": (["firm,ann,1", "firm,cho,3"], ["firm,ann,1", "firm,bob,2", "firm,cho,4"]),
        "sorted onto a refused key": (["firm,ann,1", "poor,bob,2"], ["poor,bob,2", "firm,ann,1"]),
        "many payers": (["ann,firm,6", "cho,firm,6"], ["ann,firm,6", "bob,firm,6", "cho,firm,6"]),
        "one payer and payee": (["firm,ann,1", "firm,ann,5"], ["firm,ann,1", "firm,ann,2", "firm,ann,5"]),
        "the new line is malformed": (["firm,ann,1"], ["firm,bob,open", "firm,ann,1"]),
    },
)
def test_a_renumbered_list_is_refused(office, first, later):
    pay(office, "wages", numbered(*first), *KEYED)
    paid = list(office.node.created)

    assert pay(office, "later", numbered(*later), *LATER, "--retry-refused", "--skip-malformed") == 2
    assert (
        f"line {len(later) + 1}: this payment was already made, under a key that now belongs to another" in office.said
    )
    assert office.node.created == paid


@table(
    "later, start",
    {
        "inserted at the top": (["firm,poor,5", "firm,ann,1", "firm,cho,2"], 1),
        "numbered from 1001": (["firm,poor,5", "firm,ann,1", "firm,cho,2"], 1001),
        "inserted above the last line": (["firm,ann,1", "firm,poor,2", "firm,cho,3"], 1),
    },
)
def test_a_renumbered_list_is_refused_although_the_payee_that_moved_has_a_new_account(office, later, start):
    pay(office, "wages", numbered("firm,ann,1", "firm,bob,2", start=start), *KEYED)

    assert pay(office, "later", numbered(*later, start=start), *LATER) == 2
    assert "the lines may have been renumbered, and line 4 may be paid already" in office.said
    assert pay(office, "later", numbered("firm,ann,1", "firm,bob,2", "firm,poor,5", start=start), *LATER) == 0
    assert office.has("ann", "bob", "cho", "poor") == [1, 2, 0, 5]


def test_a_refused_line_that_two_files_give_different_keys_is_not_retried_from_both(office):
    first, later = BOB + "1,poor,ann,5,EUR,Wage\n", BOB + "2,poor,ann,5,EUR,Wage\n"
    assert [pay(office, "first", first, *KEYED), pay(office, "later", later, *LATER)] == [1, 1]
    office.fund()

    assert pay(office, "first", first, *LATER, "--retry-refused") == 0
    assert pay(office, "later", later, *LATER, "--retry-refused") == 2
    assert office.has("ann") == [5]


def test_a_raised_line_beside_a_bonus_of_its_old_amount_is_named_so_that_the_advice_helps(office):
    pay(office, "wages", numbered("firm,bob,2", "firm,ann,1"), *KEYED)

    assert pay(office, "later", numbered("firm,bob,2", "firm,ann,9", "firm,ann,1"), *LATER) == 2
    assert (
        "line 4: this payment was already made, under a key that now belongs to another payment (line 3)" in office.said
    )
    assert pay(office, "later", numbered("firm,bob,2", "firm,ann,1", "firm,ann,1", "firm,ann,8"), *LATER) == 0
    assert office.has("ann") == [10]


def test_a_corrected_line_and_a_second_payment_to_somebody_else_are_no_renumbering(office):
    pay(office, "wages", numbered("firm,ann,1", "firm,bob,2", start=1017), *KEYED)

    assert pay(office, "later", numbered("firm,ann,1", "firm,cho,2", "firm,ann,7", start=1017), *LATER) == 1
    assert office.has("ann", "bob", "cho") == [8, 2, 0]


@pytest.mark.parametrize(
    ("numbers", "is_counter"),
    [("1 2 3", True), ("0 1 2", True), ("2 3 4", True), ("01. 02. 03.", True), ("7 8 9", False), ("1 3 4", False)],
)
def test_a_column_that_counts_the_rows_is_offered_last_and_with_the_caveat_of_line(office, numbers, is_counter):
    lines = (f"{number},{line}" for number, line in zip(numbers.split(), (ANN, BOB, CHO), strict=True))
    text = "S/N,Staff," + HEADER + "".join(lines)

    assert office.pay(text) == 2
    assert (office.said.index("--key Staff") < office.said.index("--key S/N")) is is_counter
    assert ("--key S/N, which counts the rows" in office.said) is is_counter
    assert office.pay(text, *new_run("june", "S/N"), "--ignore", "Staff") == 0
    assert ("refuses a corrected copy" in office.said) is is_counter


def test_a_job_that_exports_the_same_payments_again_repeats_its_command(office):
    def job(minute, *lines):
        return office.pay(f"Exported 17:0{minute}\n{TOP}{''.join(lines)}", *KEYED, "--retry-refused")

    owed = "17,poor,ann,5,EUR,Wage\n"
    assert job(0, owed, BOB) == 1
    office.fund()

    for other_month in ([owed.replace(",5,", ",6,"), BOB], [owed, BOB.replace("Wage", "May")], [owed, BOB, CHO]):
        assert (job(1, *other_month), "leave out --new" in office.said) == (2, True)
    assert [job(2, BOB, owed), job(3, owed, BOB)] == [0, 6]
    assert office.has("ann", "bob") == [5, 200]


@pytest.mark.parametrize("is_finished", [True, False], ids=["by a retry", "never"])
def test_again_is_refused_while_another_run_of_the_file_is_unfinished(office, is_finished):
    lines, january = "17,poor,ann,5,EUR,Wage\n" + BOB, [*new_run("2027-01", "Nr"), "--again"]
    assert pay(office, "wages", lines, *KEYED) == 1
    office.fund()

    assert pay(office, "wages", lines, *january) == 2
    assert "--again is refused" in office.said
    assert "--run 2026-12, begun" in office.said
    if is_finished:
        assert pay(office, "wages", lines, *LATER, "--retry-refused") == 0
    assert pay(office, "wages", lines + ("" if is_finished else "# January 2027\n"), *january) == 0
    assert office.has("ann", "bob") == [10 if is_finished else 5, 400]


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
    (payment,) = items(read(HEADER.encode() + b"firm,ann,1,EUR,R-7\n", layout=Layout(key="reference"), run="bills"))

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
    assert [payment.id for _, payment in workbook(tmp_path, number_format).first_items] == ids(TOP + ANN)


@pytest.mark.medium
def test_a_key_that_a_workbook_shows_as_another_one_is_malformed(tmp_path, processes):
    (rejection,) = workbook(tmp_path, '"P-"0').first_rejections

    assert "the key is shown as 'P-17', but the cell holds 17" in rejection.reason


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        (TOP + ANN, ["--key", "Nr"], "--run NAME --new --key Nr"),
        (TOP + ANN, ["--key", "Nummer", "--run", "a"], "--key Nummer, but the header has only Nr, debit_account"),
        (TOP + ANN, ["--key", "amount", "--run", "a"], "a corrected amount would be paid again"),
        ("Nr," + TOP + "1," + ANN, KEYED, "a name that no other column has"),
        ("id," + TOP + "a," + ANN, KEYED, "remove or rename that column instead"),
        ("id," + HEADER + ANN, ["--key", "id", "--run", "a"], "has a column of ids"),
        ("<?xml version='1.0'?><Document/>", KEYED, "--run and --key are for tables"),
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
    summary = pay_file(PayOptions(office.path, [office.node.address], run="2026-12"))

    assert (summary.created, summary.exists) == (1, 2)
    assert office.has("ann", "bob", "cho") == [100, 200, 300]


@pytest.mark.parametrize("second", [["--key", "Nr", "--key", "reference"], ["--key", "line"], ["--map", "id=Nr"]])
def test_a_name_cannot_change_its_key(office, second):
    pay(office, "wages", ANN, *KEYED)
    office.node.ahead_ns = 400 * DAY_NS

    assert pay(office, "other", BOB + ANN, *LATER, *second) == 2
    assert "with --key nr, and nothing was sent" in office.said
    assert office.has("ann", "bob") == [100, 0]


@pytest.mark.parametrize("flags", [LATER, KEYED])
def test_a_name_with_ids_cannot_get_a_key(office, flags):
    office.pay("id," + HEADER + ANN, *LATER)

    assert pay(office, "other", ANN, *flags) == 2
    assert "was begun without a key" in office.said


@pytest.mark.parametrize(
    ("second_run", "second_key", "lines", "message"),
    [
        ("2026-12", "credit_account", ANN, "with --key nr"),
        ("2026-12", "Nr", BOB + ANN, "with another file"),
        ("2026-12b", "Nr", ANN, "this very file was begun before"),
    ],
)
def test_of_two_commands_that_begin_at_once_only_one_pays(office, monkeypatch, second_run, second_key, lines, message):
    def begin(name, lines, run, key):
        path = office.path.with_name(name)
        path.write_text(TOP + lines)
        return pay_file(PayOptions(path, [office.node.address], run=run, is_new=True, layout=Layout(key=key)))

    write = FileRegister.write_together

    async def write_second(register, records):
        monkeypatch.setattr(FileRegister, "write_together", write)
        with ThreadPoolExecutor() as pool:
            pool.submit(begin, "first.csv", ANN, "2026-12", "Nr").result()
        await write(register, records)

    monkeypatch.setattr(FileRegister, "write_together", write_second)

    with pytest.raises(ConfigError, match=message):
        begin("second.csv", lines, second_run, second_key)
    assert office.has("ann", "bob") == [100, 0]


@pytest.mark.parametrize(
    ("flags", "problem", "command"),
    [
        ([], "it has no column of ids", "--run NAME --new --key COLUMN"),
        (["--run", "2026-1"], "no run is called 2026-1", "--run 2026-1 --new --key COLUMN"),
        (["--run", "2027-01", "--new"], "a new run needs a key", "--run 2027-01 --new --key COLUMN"),
    ],
)
def test_a_file_without_a_run_is_told_the_command_the_keys_and_the_latest_runs(office, flags, problem, command):
    pay(office, "december", ANN, *KEYED)

    assert office.pay("Personalnummer," + HEADER + ANN + BOB, *flags) == 2
    assert problem in office.said
    assert f"raftpay pay {office.path} {command}" in office.said
    assert re.search(r"--run 2026-12, begun \S+ \S+ with december.csv", office.said)
    assert office.has("ann", "bob") == [100, 0]


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("Emp,Brutto,Name,No," + HEADER + "7,9.00,Ann,1,firm,ann,5,EUR,R-1\n", ["Emp", "credit_account", "line"]),
        ("Emp,Team," + HEADER + "7,,firm,ann,5,EUR,a\n07,x,firm,ann,6,EUR,b\n", ["line"]),
        (
            "Day," + HEADER + "2027-01-04,firm,ann,5,EUR,\n2027-01-04,firm,bob,6,EUR,\n2027-01-05,firm,ann,7,EUR,\n",
            ["Day", "credit_account", "line"],
        ),
    ],
    ids=["one line", "nothing is unique", "a pair"],
)
def test_only_keys_that_are_unique_and_stable_are_offered(office, text, keys):
    assert office.pay(text) == 2
    assert re.findall(r"--key (\w+)", office.said.partition("These could serve")[2]) == keys


def test_a_run_that_another_file_began_is_not_begun_again(office):
    pay(office, "wages", ANN, *KEYED)

    assert pay(office, "wages", ANN + BOB, *KEYED) == 2
    assert "leave out --new" in office.said
    assert office.has("bob") == [0]


@pytest.mark.usefixtures("no_retries")
@pytest.mark.parametrize("key", ["Nr", "line"])
def test_a_script_can_repeat_its_command_after_an_interruption_at_any_request(office, key):
    office.node.are_notes_scripted = True
    for month in count(1):
        flags = [*new_run(f"month {month}", key), "--again", "--batch", "1", "--patience", "0.05"]
        last = office.node.requests + month
        office.node.script = lambda number, last=last: Fate.ANSWER if number < last else Fate.INVALID
        code = pay(office, "wages", ANN + BOB, *flags)
        office.node.script = lambda _: Fate.ANSWER

        assert office.pay(None, *flags, "--patience", "20") == (0 if code else 6)
        assert office.has("ann", "bob") == [100 * month, 200 * month]
        if not code:
            break
    assert month > 10


@pytest.mark.parametrize(
    "flags",
    [
        new_run("2026-1", "Nr"),
        [*new_run("2026-1", "line"), "--encoding", "utf8", "--decimal", "."],
        ["--run", "bonus"],
        ["--map", "id=Nr"],
    ],
    ids=["another name", "other options", "another run that has begun", "as ids"],
)
def test_a_paid_file_is_paid_with_other_ids_only_with_again(office, flags):
    pay(office, "bonus", CHO, *new_run("bonus", "Nr"))
    pay(office, "wages", ANN, *KEYED)

    assert office.pay(None, *flags) == 2
    assert "--run 2026-12, begun" in office.said
    assert [office.pay(None, *flags, "--again"), office.pay(None, *flags), office.pay(None, *LATER)] == [0, 6, 6]
    assert office.has("ann") == [200]


def test_a_run_by_line_takes_only_its_own_file_however_the_encoding_is_spelt(office):
    office.path.write_bytes((HEADER + "firm,ann,1,EUR,März\nfirm,ann,7,EUR,Mai\n").encode("cp1252"))

    assert office.pay(None, *new_run("june"), "--encoding", "cp1252") == 0
    assert "--key line pays this exact file once, but refuses" in office.said
    assert office.pay(None, "--run", "june", "--encoding", "Windows-1252") == 6
    assert office.pay(HEADER + "firm,bob,2,EUR,\nfirm,ann,1,EUR,März\nfirm,ann,7,EUR,Mai\n", "--run", "june") == 2
    assert "takes only its first file" in office.said
    assert office.has("ann", "bob") == [8, 0]


def test_a_new_account_beside_a_paid_line_stops_a_run_by_account(office):
    layout = ["--set", "debit_account=firm", "--set", "currency=EUR"]
    assert office.pay("Konto,Betrag\nann,1\nbob,2\n", *layout, *new_run("june", "credit_account")) == 0
    assert "may pay somebody twice whose account has changed" in office.said

    assert office.pay("IBAN,Betrag\nann,1\ncho,2\n", *layout, "--run", "june") == 2
    assert "has some paid keys of salaries.csv (line 2), but lacks others (paid to bob)" in office.said
    assert office.has("ann", "bob", "cho") == [1, 2, 0]


def test_a_key_that_a_retry_has_paid_counts_in_the_whole_list(office):
    pay(office, "wages", ANN + "18,poor,bob,2,EUR,Wage\n", *KEYED)
    office.fund()
    office.pay(None, *LATER, "--retry-refused")

    assert pay(office, "renumbered", ANN + "81,poor,bob,2,EUR,Wage\n", *LATER) == 2
    assert office.has("bob") == [2]


def test_the_same_file_in_another_encoding_does_not_get_other_keys(office):
    office.path.write_bytes((TOP + ANN.replace("17", "Kovačić")).encode("cp1250"))
    office.pay(None, *KEYED, "--encoding", "cp1252")

    assert office.pay(None, *KEYED, "--encoding", "cp1250") == 2
    assert "had other keys when it was begun" in office.said
    assert office.has("ann") == [100]


@pytest.mark.parametrize("flags", [LATER, [*LATER, "--skip-malformed"], [*LATER, "--check"]])
@pytest.mark.parametrize(
    ("paid", "respelt"),
    [
        *(("2027-01-04", date) for date in ("04.01.2027", "1/4/27", "2027/01/04", "4.1.27 0:00", "04-Jan-27")),
        ("2027-01", "Jan 27"),
        *(("1017", number) for number in ("1,017", "1.017,00", "1'017")),
    ],
)
def test_a_key_that_a_spreadsheet_has_respelt_stops_the_file(office, paid, respelt, flags):
    pay(office, "days", ANN.replace("17", paid), *KEYED)

    assert pay(office, "days", ANN.replace("17", f'"{respelt}"') + BOB, *flags) == 2
    assert f"line 2: the key 'Nr' is {respelt}, a spelling" in office.said
    assert office.has("ann", "bob") == [100, 0]


def test_runs_are_paid_and_refused_while_history_is_missing(office):
    pay(office, "wages", ANN, *KEYED)
    office.node.ahead_ns = 30 * DAY_NS
    office.node.lacks_history = True

    assert pay(office, "more", ANN + BOB, *LATER) == 0
    assert pay(office, "january", CHO) == 2
    assert "the cluster cannot list them now" in office.said
    assert office.pay(None, *new_run("2027-01", "Nr")) == 0
    assert office.has("ann", "bob", "cho") == [100, 200, 300]


@pytest.mark.parametrize(
    ("text", "flags", "guarantee", "sentence"),
    [
        ("id," + HEADER + ANN, [], "ids", "Guarantee: each id is paid at most once"),
        (TOP + ANN, ["--key", "Nr"], "key", "Guarantee: each key is paid at most once under this --run name"),
        (TOP + ANN, LATER, "key", "key from 'Nr'"),
        (TOP + ANN, [], "none", "These could serve: --key credit_account, which may pay somebody twice"),
    ],
)
def test_check_says_which_guarantee_applies(office, text, flags, guarantee, sentence):
    pay(office, "wages", BOB, *KEYED)

    assert office.pay(text, "--check", *flags) == 0
    assert sentence in office.said

    office.run(["--json", "pay", str(office.path), "--check", *flags])
    assert json.loads(office.said)["guarantee"] == guarantee
