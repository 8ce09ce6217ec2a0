"""A run of a file with ids counts from its start, so that two commands at once pay no more than they would in turn."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftpay.errors import ConfigError
from raftpay.payment_files import PayOptions, pay_file
from raftpay.payment_files.register import FileRegister
from tests.payment_files.back_office import DAY_NS, HEADER
from tests.payment_files.scripted_node import Fate


def export(*lines):
    return "id," + HEADER + "".join(f"{id_},firm,{payee},100,EUR,wages\n" for id_, payee in lines)


def begin_only(office, text):
    """Record the start of a run, and send none of its lines."""
    office.node.script = lambda _: Fate.INVALID if b"wages" in office.node.params else Fate.ANSWER
    office.pay(text)
    office.node.script = lambda _: Fate.ANSWER
    assert office.node.created == []


PAIRS = [
    pytest.param(
        export(("f3", "ann"), ("9c", "bob")), "salaries.csv", export(("5d", "ann"), ("e8", "bob")), id="fresh"
    ),
    pytest.param(export(("01", "ann"), ("02", "bob")), "copy.csv", export(("1", "ann"), ("2", "bob")), id="zeros"),
    pytest.param(
        export(("w1", "ann"), ("w2", "bob")), "salaries.csv", export(("w1", "cho"), ("w3", "cho")), id="edited"
    ),
]


@pytest.mark.parametrize(("first", "name", "second"), PAIRS)
def test_a_run_that_has_paid_nothing_yet_stops_its_double(office, first, name, second):
    begin_only(office, first)
    other = office.path.with_name("elsewhere") / name
    other.parent.mkdir()
    other.write_text(second)

    assert office.run(["pay", str(other)]) == 2
    assert "salaries.csv, started at" in office.said
    assert office.pay() == 0
    assert office.has("ann", "bob", "cho") == [100, 100, 0]


@pytest.mark.parametrize(("first", "name", "second"), PAIRS)
def test_a_double_that_begins_during_the_checks_is_noticed(office, monkeypatch, first, name, second):
    other = office.path.with_name("elsewhere") / name
    other.parent.mkdir()
    other.write_text(second)
    begin = FileRegister.begin

    async def begin_second(register, run, notes):
        monkeypatch.setattr(FileRegister, "begin", begin)
        office.path.write_text(first)
        with ThreadPoolExecutor() as pool:
            pool.submit(pay_file, PayOptions(office.path, [office.node.address])).result()
        return await begin(register, run, notes)

    monkeypatch.setattr(FileRegister, "begin", begin_second)

    with pytest.raises(ConfigError, match="Nothing was sent"):
        pay_file(PayOptions(other, [office.node.address]))
    assert office.has("ann", "bob", "cho") == [100, 100, 0]


def test_the_answer_pays_a_second_export_and_stops_the_first(office):
    first = export(("f3", "ann"), ("9c", "bob"))
    begin_only(office, first)

    assert office.pay(export(("5d", "ann"), ("e8", "bob"))) == 2
    assert office.pay(None, "--retry-refused", *office.answer()) == 0
    assert office.pay(first, "--retry-refused") == 2
    assert office.has("ann", "bob") == [100, 100]


@pytest.mark.parametrize(
    ("days", "lines"),
    [
        pytest.param(0, [("3", "cho")], id="other payments"),
        pytest.param(0, [("1", "cho")], id="another payment with the same number"),
        pytest.param(30, [("3", "ann"), ("4", "bob")], id="next month"),
    ],
)
def test_an_unfinished_run_does_not_stop_new_payments_under_its_name(office, days, lines):
    begin_only(office, export(("01", "ann"), ("02", "bob")))
    office.node.ahead_ns = days * DAY_NS

    assert office.pay(export(*lines)) == 0
