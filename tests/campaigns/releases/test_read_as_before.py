"""A file that an earlier release began keeps its ids and its text, also where it is now read differently."""

import pytest

from raftpay.ledger import CreateTransfers, Transfer, TransferQuery
from tests.payment_files.scripted_node import Fate
from tests.releases.table import RELEASES

SPACED = "debit_account, credit_account, amount, currency, reference\n\n" + "".join(
    f'firm, {payee}, 1.00, EUR, "Salary"\n' for payee in ("ann", "ann", "bob", "bob")
)


# From 0.3.0 on such a file is read as it is today.
@pytest.mark.medium
@pytest.mark.parametrize("release", RELEASES[:3], ids=str)
def test_spaces_before_quotes_pay_nobody_twice(release, office, code_of):
    (office.folder / "wages.csv").write_text(SPACED)
    office.node.script = lambda number: Fate.ANSWER if number == 1 else Fate.INVALID
    code_of(release).run(office.folder, ["commands", [f"--address {office.node.address} pay wages.csv --batch 2"]])
    office.node.script, before = lambda _: Fate.ANSWER, office.has("ann", "bob")

    codes = [office.pay(SPACED), office.pay(SPACED)]
    longer = SPACED + 'firm, cho, 1.00, EUR, "Salary"\n'
    codes += [office.pay(longer, name="copy.csv"), office.pay(longer, office.rest(), name="copy.csv")]

    paid = office.node.ledger.query_transfers(TransferQuery(currency="EUR")).items
    assert (before, codes) == ([200, 0], [0, 6, 2, 0])
    assert office.has("ann", "bob", "cho") == [200, 200, 100]
    assert {each.reference for each in paid} == {' "Salary"'}


def test_ids_that_were_paid_with_their_quotes_keep_them(office):
    office.apply(CreateTransfers([Transfer('="01"', "firm", "ann", 100, currency="EUR")]))

    code = office.pay('id,debit_account,credit_account,amount,currency\n="01",firm,ann,1,EUR\n="02",firm,bob,1,EUR\n')

    assert (code, office.has("ann", "bob")) == (1, [100, 100])
    assert "id_paid_before" in office.said
