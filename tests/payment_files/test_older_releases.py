"""Files that the real code of older releases has paid or begun keep protecting, and the reverse."""

import pytest

from raftpay.ledger import CreateTransfers, Transfer
from tests.payment_files.back_office import DAY_NS, HEADER, bills, paid, pay
from tests.payment_files.scripted_node import Fate
from tests.releases.table import Release, unpack

SKIP = "--skip-malformed"


@pytest.mark.long
@pytest.mark.parametrize("commit", ["ca7468e", "7b0d09e"])
def test_a_week_that_two_releases_pay_in_turns_is_paid_once(office, tmp_path, commit):
    code, node = unpack(Release(commit), tmp_path / "old"), office.node
    (tmp_path / "monday.csv").write_text(HEADER + bills(1, 4))
    (tmp_path / "tuesday.csv").write_text(HEADER + bills(4, 7))

    def pay_as_then(*names):
        code.run(tmp_path, ["commands", [f"--address {node.address} pay {name}.csv --batch 1" for name in names]])

    node.script = lambda _: Fate.ANSWER if len(node.created) < 5 else Fate.INVALID
    pay_as_then("monday", "tuesday")
    node.script = lambda _: Fate.ANSWER
    assert paid(office) == [1, 2, 3, 4, 5]

    assert pay(office, "week", bills(1, 8, "corrected") + "poor,bob,8,EUR,\n") == 2
    assert office.pay(None, *office.answer()) == 1
    pay_as_then("tuesday", "week")
    assert paid(office) == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.long
@pytest.mark.parametrize("commit", ["cbb8d40", "d9bd1bd"])
@pytest.mark.parametrize(
    "text",
    [
        pytest.param("credit_account,amount\nann,5.00\nbob,open\n", id="a malformed line"),
        pytest.param("credit_account,amount,reference\nann,5.00,A\nsuma,5.00,B\nbob,5.00,C\n", id="a dropped payment"),
        pytest.param("debit_account,amount\nfirm,5.00\nfirm,2.00\n,9.00\n", id="a paid total"),
        pytest.param("credit_account,amount,reference\n" + "ann,5.00,A\nsuma,5.00,B\n" * 9, id="many disputed rows"),
    ],
)
def test_a_copy_of_a_file_that_an_older_release_read_otherwise_is_not_paid_again(office, tmp_path, commit, text):
    flags = ["--skip-malformed", "--set=currency=EUR", "--set=debit_account=firm"]
    if "credit_account" not in text:
        flags.append("--set=credit_account=ann")
    (tmp_path / "june.csv").write_text(text)
    command = f"--address {office.node.address} pay june.csv {' '.join(flags)}"
    unpack(Release(commit), tmp_path / "old").run(tmp_path, ["commands", [command]])
    before = paid(office)
    office.node.ahead_ns = 30 * DAY_NS

    assert office.pay(text.replace("\n", "\r\n"), *flags) == 2
    assert "shares payments with june.csv" in office.said
    assert paid(office) == before != []


def test_ids_that_were_paid_with_their_quotes_and_without_are_both_known(office):
    office.apply(CreateTransfers([Transfer('="01"', "firm", "ann", 100), Transfer("02", "firm", "bob", 100)]))
    lines = '="01",firm,ann,1,EUR,\n="02",firm,bob,1,EUR,\n="03",firm,cho,1,EUR,\n'

    assert [office.pay("id," + HEADER + lines), office.pay(None, "--retry-refused")] == [1, 1]
    assert office.has("ann", "bob", "cho") == [1, 1, 1]


@pytest.mark.long
@pytest.mark.parametrize("commit", ["d9bd1bd", "7e2534e"])
@pytest.mark.parametrize("kind", ["a copy with many rows that now ask", "a correction"])
def test_what_the_last_releases_paid_is_recognised_much_later(office, tmp_path, commit, kind):
    lines = "".join(f"firm,{payee},1.00,EUR,Wage\nfirm,{payee},7.00,EUR,Lump sum\n" for payee in ["ann", "bob"] * 4)
    lines += "firm,cho,open,EUR,Wage\n"
    (tmp_path / "june.csv").write_text(HEADER + lines)
    command = f"--address {office.node.address} pay june.csv --skip-malformed"
    unpack(Release(commit), tmp_path / "old").run(tmp_path, ["commands", [command]])
    assert office.has("ann", "bob") == [32, 32]
    is_correction = kind == "a correction"
    office.node.ahead_ns = (30 if is_correction else 100) * DAY_NS

    assert pay(office, "later", lines.replace("open", "3") if is_correction else lines.replace(".00", " €"), SKIP) == 2
    assert "shares payments with june.csv" in office.said
    assert office.has("ann", "bob") == [32, 32]


@pytest.mark.long
@pytest.mark.parametrize("commit", ["d9bd1bd", "7e2534e"])
def test_a_row_that_an_earlier_release_has_paid_and_that_is_doubtful_now_does_not_stop_the_rest(
    office, tmp_path, commit
):
    office.path.write_text(HEADER + "firm,ann,10,EUR,Wage\nfirm,ann,15,EUR,Lump sum\nfirm,bob,10,EUR,Wage\n")
    office.node.script = lambda _: Fate.ANSWER if len(office.node.created) < 2 else Fate.INVALID
    command = f"--address {office.node.address} pay {office.path.name} --batch 1"
    unpack(Release(commit), tmp_path / "old").run(tmp_path, ["commands", [command]])
    office.node.script = lambda _: Fate.ANSWER
    assert office.has("ann", "bob") == [25, 0]

    assert office.pay() == 0
    assert office.has("ann", "bob") == [25, 10]


def test_a_file_with_further_invoices_is_resumed(office):
    lines = "poor,ann,5,EUR,Rent\nfirm,bob,60,EUR,Total Energies 1\nfirm,bob,700,EUR,Total Energies 2\n"
    assert pay(office, "bills", lines) == 1
    office.fund()

    assert office.pay(None, "--retry-refused") == 0
    assert paid(office) == [5, 60, 700]


@pytest.mark.long
@pytest.mark.parametrize("was_paid_apart", [False, True])
def test_an_invoice_that_0_11_0_has_skipped_is_not_paid_by_a_rerun_without_a_question(office, tmp_path, was_paid_apart):
    invoice = "firm,bob,700,EUR,Total Energies 2\n"
    text = HEADER + "firm,ann,500,EUR,Rent\nfirm,bob,60,EUR,Total Energies 1\n" + invoice
    office.path.write_text(text)
    (tmp_path / "rest.csv").write_text(HEADER + invoice)
    names = [office.path.name, "rest.csv"] if was_paid_apart else [office.path.name]
    commands = [f"--address {office.node.address} pay {name} {SKIP}" for name in names]
    unpack(Release("cf39f39"), tmp_path / "old").run(tmp_path, ["commands", commands])
    assert office.has("bob") == [760 if was_paid_apart else 60]

    assert office.pay(None, SKIP, "--retry-refused") == 2
    assert "line 4 was skipped when this file was first run" in office.said
    assert office.pay(text + "\n") == 2
    if was_paid_apart:
        assert "nothing is left to pay" in office.said
    else:
        assert office.pay(None, *office.answer()) == 0
    assert office.has("ann", "bob") == [500, 760]
