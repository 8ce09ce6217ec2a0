"""Files that the real code of older releases has paid or begun keep protecting, and the reverse."""

import pytest

from raftpay.ledger import CreateTransfers, Transfer
from tests.payments import back_office
from tests.payments.back_office import HEADER, bills, paid, pay
from tests.payments.scripted_node import Fate
from tests.releases.table import Release, unpack

office = back_office.office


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


def test_ids_that_were_paid_with_their_quotes_and_without_are_both_known(office):
    office.apply(CreateTransfers([Transfer('="01"', "firm", "ann", 100), Transfer("02", "firm", "bob", 100)]))
    lines = '="01",firm,ann,1,EUR,\n="02",firm,bob,1,EUR,\n="03",firm,cho,1,EUR,\n'

    assert [office.pay("id," + HEADER + lines), office.pay(None, "--retry-refused")] == [1, 1]
    assert office.has("ann", "bob", "cho") == [1, 1, 1]
