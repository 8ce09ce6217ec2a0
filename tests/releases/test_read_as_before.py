"""A file that an earlier release began keeps its ids and its text, also where it is now read differently."""

import pytest

from raftpay.ledger import TransferQuery
from tests.payments.scripted_node import Fate
from tests.releases.table import RELEASES
from tests.releases.test_first_files import office  # noqa: F401 - a fixture

SPACED = "debit_account, credit_account, amount, currency, reference\n\n" + "".join(
    f'firm, {payee}, 1.00, EUR, "Salary"\n' for payee in ("ann", "ann", "bob", "bob")
)


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_spaces_before_quotes_pay_nobody_twice(release, office, code_of):  # noqa: F811 - the fixture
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
