"""No payment is left out and no total is paid, unless the user is told that line's number."""

import random
import re

import pytest

from raftpay.errors import ConfigError
from raftpay.payment_files import Layout, PayOptions
from raftpay.payment_files.checking import copy_of, form_of
from raftpay.payment_files.formats import source_of
from tests.payment_files.back_office import HEADER
from tests.payment_files.file_reader import read, rejections
from tests.payment_files.formats.awkward_tables import GIVEN, AwkwardTable, HonestList, Kind
from tests.payment_files.formats.table_reader import payments


def check_reading(table, path):
    """Assert that the file is read truthfully. Return whether all its payments are sent, or its total is wrong."""
    options = PayOptions(path, layout=Layout(set=table.settings))
    with copy_of(options) as copy:
        try:
            source = source_of(copy, options)
        except ConfigError as error:
            refusal = str(error)
            assert any(f"line {line}: the total is" in refusal for line in table.lines(Kind.WRONG_TOTAL)), refusal
            return True
        if not source.has_ids:
            source.use_key(["line"])
        (batch,) = source.batches(form_of(options))
    sent = {line: payment.amount for line, payment in zip(batch.lines, batch.items, strict=True)}
    named = {rejection.line for rejection in rejections([batch])}
    shown = {int(line) for line in re.findall(r"line ([0-9]+) \(", " ".join(source.understood))}

    assert sent.items() <= table.lines(Kind.PAYMENT).items()
    assert table.lines(Kind.PAYMENT, Kind.CREDIT_NOTE, Kind.WRONG_TOTAL).keys() <= sent.keys() | named
    assert table.lines(Kind.TOTAL).keys() <= shown | named
    return sent == table.lines(Kind.PAYMENT)


@pytest.mark.parametrize(
    ("save", "seeds"),
    [
        pytest.param(AwkwardTable.with_decimal_points, range(10)),
        pytest.param(AwkwardTable.with_decimal_points, range(10, 300), marks=pytest.mark.medium),
        pytest.param(AwkwardTable.with_decimal_commas, range(500, 900), marks=pytest.mark.medium),
        pytest.param(AwkwardTable.as_workbook, range(900, 908), marks=pytest.mark.medium),
        pytest.param(AwkwardTable.as_workbook, range(908, 960), marks=pytest.mark.long),
        pytest.param(AwkwardTable.with_decimal_commas, range(1000, 4000), marks=pytest.mark.long),
    ],
)
def test_each_row_of_an_awkward_table_is_read_rightly_or_named(tmp_path, save, seeds):
    path = tmp_path / "table"
    without_needless_question = 0
    for seed in seeds:
        table = AwkwardTable(random.Random(seed))
        path.write_bytes(save(table))
        without_needless_question += check_reading(table, path)

    assert without_needless_question >= 0.7 * len(seeds)


def count_questions(seeds):
    """Assert that each honest list is read whole, at most after the option that it names. Return how many needed it."""
    asked_count = 0
    for seed in seeds:
        table = HonestList(random.Random(seed))
        data = table.with_decimal_commas() if seed % 2 else table.with_decimal_points()
        layout = Layout(set=table.settings, key=() if table.key == "id" else table.key)
        (batch,) = read(data, layout=layout)
        if batch.rejections:
            asked_count += 1
            lines = re.search("--is-payment ([0-9,]+)$", batch.rejections[0].reason)[1]
            (batch,) = read(data, layout=layout, payment_lines=[int(line) for line in lines.split(",")])
        sent = {line: payment.amount for line, payment in zip(batch.lines, batch.items, strict=True)}
        assert (sent, batch.rejections) == (table.lines(Kind.PAYMENT), []), data.decode()
    return asked_count


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(1000), marks=pytest.mark.medium)])
def test_an_honest_list_is_paid_as_it_is_or_with_the_one_option_that_its_message_names(seeds):
    assert 0 < count_questions(seeds) <= 0.2 * len(seeds)


def test_the_option_pays_only_the_lines_that_it_names(office):
    text = HEADER + "".join(f"firm,ann,{euros},EUR,Rent\n" for euros in (1, 2, 3, 6))
    run = ["--run", "june", "--new", "--key", "line"]

    for flags, said in (
        ([], "give --is-payment 4,5."),
        (["--is-payment", "4"], "line 5: it may be a total"),
        (["--is-payment", "3,4,5"], "names line 3, which does not look like a total"),
    ):
        assert (office.pay(text, *run, *flags), said in office.said) == (2, True)
    assert (office.pay(text, *run, "--is-payment", "4,5"), office.has("ann")) == (0, [12])


BOTH_ACCOUNTS = "debit_account,credit_account,amount,reference / "


def euros(rows):
    """Return what a table pays. Its rows are separated by " / ", and --set gives what its header lacks."""
    settings = {name: value for name, value in GIVEN.items() if name not in rows}
    return [cents // 100 for _, _, cents, _, _ in payments(rows.replace(" / ", "\n") + "\n", set=settings)]


@pytest.mark.parametrize(
    ("rows", "paid"),
    [
        ("amount / 1 / 1 / 1", [1, 1, 1]),
        ("debit_account,credit_account,amount / ann,club,6 / bob,club,6 / cho,club,12", [6, 6, 12]),
        ("debit_account,reference,amount / ann,Dues,6 / bob,Total dues,6", [6, 6]),
        ("credit_account,reference,amount / ann,Total Fuels,3 / bob,Oil,1 / cho,Oil,2", [3, 1, 2]),
        ("reference,amount / Rent January,500 / Rent February,500", [500, 500]),
        (BOTH_ACCOUNTS + "firm,ann,500,Rent / firm,ann,500,", [500, 500]),
        (BOTH_ACCOUNTS + "firm,ann,1,Oil / firm,ann,2,Wax / firm,ann,90,", [1, 2, 90]),
        ("id,reference,amount / p1,Oil,1 / p2,Wax,2 / p3,Wax,3 / p4,Fee,1", [1, 2, 3, 1]),
        ("id,reference,amount / a,Fee 1,1 / b,Fee 2,2 / c,Fee 3,3 / d,Fee 4,4", [1, 2, 3, 4]),
        ("id,reference,amount / a,Rent,5 / b,Parking,5", [5, 5]),
        ("reference,amount / May,1 / ,2", [1, 2]),
        ("credit_account,reference,amount / ann,Wage,1 / bob,Total Fuels,3 / cho,Wage,1", [1, 3, 1]),
        ("reference,amount / Total Fuels Ltd,6 / Oil,1 / Total,7", [6, 1]),
        ("id,amount / sum:1,1 / sum:2,1", [1, 1]),
        ("credit_account,reference,amount / ann,May,5 / suma,May,5", [5, 5]),
        ("credit_account,reference,amount / ann,Total Fuels 17,5 / ann,Total Fuels 18,5", [5, 5]),
        ("debit_account,amount / total,1 / total,1", [1, 1]),
        (BOTH_ACCOUNTS + "firm,ann,2,Rent / firm,oil,21,Total Energies 7 / firm,oil,31,Total Energies 8", [2, 21, 31]),
    ],
)
def test_a_payment_that_only_resembles_a_total_is_paid(rows, paid):
    assert euros(rows) == paid


@pytest.mark.parametrize(
    "rows",
    [
        "amount / 1 / 2 / Total 3",
        "amount / 1 / 2 / Total May 3.00",
        "reference,amount / May,1 / June,2 / Total due,3",
        "credit_account,amount / ann,1 / bob,2 / Total(2),3",
        "id,amount / p1,1 / p2,2 / Total,3",
        "debit_account,amount / ann,1 / bob,2 / Total,3",
        "credit_account,amount / ann,1 / bob,2 / ,3",
        "name,credit_account,amount / Ann,ann,1 / Bob,bob,2 / Total Sales,,3",
        "Fees,2026 / id,amount / p1,1.00 / p2,2.00",
        "Membership fees,2026 / debit_account,amount / ann,1 / bob,2",
        "Batch no,17 / credit_account,amount / ann,1 / bob,2",
        "Currency,EUR / credit_account,amount / ann,1 / bob,2",
    ],
)
def test_a_clear_total_or_title_is_left_out_without_a_question(rows):
    assert euros(rows) == [1, 2]


@pytest.mark.parametrize(
    ("rows", "advice"),
    [
        ("reference,amount / Oil,5 / Total Hygiene,5 / Tyres,2", "If it is a total, remove it"),
        ("reference,amount / Mon,10 / Tue,22 / Week total,30 / Signed,Ann", "has a word for a total"),
        ("reference,amount / Total Sales,30 / Mon,10 / Tue,20", "adds up the lines below it"),
        ("id,credit_account,amount / 1,ann,10 / 2,bob,22 / 3,Total,30", "the lines above it add up to 32"),
        ("Ann Lee,500 / credit_account,amount / bob,2.00", "line 1 is above the header"),
        ("name,reference,amount / Shell,Oil,5 / Total,Oil,5", "clear any cell that says just 'Total'"),
        ("name,credit_account,amount / Ann,ann,5 / Total Hygiene,,5", "fill in its accounts"),
        ("credit_account,reference,amount / ann,,5 / bob,,1 / bob,,2 / bob,Bob Total,3", "it is a total, remove it"),
        (BOTH_ACCOUNTS + "firm,ann,20,Total pay / firm,bob,15,Total pay / firm,bob,35,Total pay", "lines above"),
        ("id,reference,amount / p1,Oil,1 / p2,Wax,2 / p3,,3 / p4,Fee,1", "give --is-payment 4$"),
        ("id,amount / p1,20 / p2,30 / p3,50 / p4,5 / p5,6 / p6,11", "give --is-payment 4,7$"),
        ("id,amount / p1,20 / p2,30 / p3,50 / p4,5 / p5,6 / p6,11 / p7,61", "give --is-payment 4,7,8$"),
        ("id,reference,amount / p1,,20 / p2,,30 / p3,,50 / p4,,5 / p5,,6 / p6,Bob,11 / p7,,1", "--is-payment 7$"),
        ("id,amount / p1,10 / p2,10 / p3,20 / p4,5 / Total,25", "the lines above it add up to 45"),
        ("p1,1.00 / id,amount / p2,2.00", "line 1 is above the header"),
        ("ann,2026 / credit_account,amount / bob,2.00", "line 1 is above the header"),
    ],
)
def test_a_row_that_may_be_a_payment_or_not_is_named_with_advice(rows, advice):
    with pytest.raises(ConfigError, match=advice):
        euros(rows)


@pytest.mark.parametrize(
    ("rows", "lines"),
    [
        ("reference,amount / Oil,1 / Total Fuels Ltd,6 / Tyres,2", [3]),
        ("reference,amount / Rent,500 / Parking,50 / Total payments,650 / Fee,2", [4]),
        ("reference,amount / Rent,500 / Parking,50 / Week total,551 / Fee,2", [4]),
        ("reference,amount / Rent,500 / Parking,50 / ,551 / Fee,2", [4]),
        ("reference,amount / Rent,500 / Total payments,499 / Fee,2", [3]),
        (
            "reference,amount / Gas,400 / Oil,300 / Summe Juni,701 / Miete,50 / Strom,6 / Summe Juli,56 / Porto,1",
            [4, 7],
        ),
        ("reference,amount / Rent,50 / Oil,5 / Total,55 / Total payments,56 / Fee,2 / Total,58", [5]),
        ("reference,amount / Rent,500 / Credit,-400 / Total payments,101 / Fee,2", [3, 4]),
        ("currency,reference,amount / JPY,Rent,9000 / EUR,Oil,5 / EUR,Total payments,6 / EUR,Fee,2", [4]),
        ("credit_account,amount,reference / ann,100,May / dev,75,May / dev,176,Total", [4]),
        ("credit_account,amount,reference / ann,100,May / dev,75,May / dev,17,Total / bank,2,Fee", [4]),
        ("credit_account,amount,reference / ann,900,May / dev,7,May / dev,5,June / dev,13,Dev total / bank,2,Fee", [5]),
        ("id,reference,amount / p1,Oil,1 / p2,Wax,2 / p3,Total payments,4 / p4,Fee,1", [4]),
        (BOTH_ACCOUNTS + "firm,ann,2,Rent / firm,oil,21,Total Energies 7 / firm,oil,24,Total payments", [4]),
        (BOTH_ACCOUNTS + "firm,oil,21,Total Energies 7 / firm,oil,2,Fee / firm,oil,24,Total Energies 8", [4]),
    ],
)
def test_a_row_that_may_be_a_wrong_total_is_named_and_not_paid(rows, lines):
    settings = {name: value for name, value in GIVEN.items() if name not in rows}

    named = rejections(read((rows.replace(" / ", "\n") + "\n").encode(), layout=Layout(set=settings)))

    assert [rejection.line for rejection in named] == lines
    assert "it may be a total" in named[-1].reason


@pytest.mark.parametrize("label", ["Razem", "Yhteensä", "合計金額", "", "Wage"])
@pytest.mark.parametrize(
    ("rows", "line"),
    [
        ("firm,ann,500,Wage / firm,bob,50,Wage / firm,bob,550,{}", 4),
        ("firm,ann,500,Wage / firm,bob,50,Wage / firm,bob,550,{} / firm,cho,7,Wage", 4),
        ("firm,ann,500,Wage / ,,500,Subtotal / firm,bob,5,Wage / firm,cho,6,Wage / firm,cho,11,{}", 6),
        ("firm,ann,500,Wage / firm,bob,5,Wage / firm,cho,open,Wage / firm,cho,555,{}", 5),
    ],
)
def test_a_filled_down_total_is_not_paid_whatever_its_label(rows, line, label):
    data = (BOTH_ACCOUNTS + rows.format(label)).replace(" / ", "\n").encode()

    last = rejections(read(data, layout=Layout(set={"currency": "EUR"})))[-1]

    assert (last.line, "it may be a total" in last.reason) == (line, True)


@pytest.mark.parametrize(
    "end",
    [
        "p3,firm,bob,550,Wage",
        "p3,firm,bob,550,Razem / p4,firm,cho,1,Wage",
        "Razem,firm,bob,550,Wage / p4,firm,cho,1,Wage",
    ],
)
def test_a_filled_down_total_is_not_paid_although_its_id_was_counted_on(end):
    with pytest.raises(ConfigError, match="it may be a total"):
        euros(f"id,{BOTH_ACCOUNTS}p1,firm,ann,500,Wage / p2,firm,bob,50,Wage / {end}")


@pytest.mark.parametrize("flags", [["--check"], ["--run", "june", "--new", "--key", "line"]])
def test_rows_that_are_left_out_are_shown_and_many_are_counted(office, flags):
    assert office.pay("Budget,,99.00\n" + HEADER + "firm,ann,2.00,EUR,\nSubtotal,,2.00,,\n" * 23, *flags) == 0

    assert "left out as a title: line 1 (99.00)" in office.said
    assert "left out as a total: line 4 (2.00), line 6" in office.said
    assert "line 42 (2.00) and 3 more" in office.said
