"""examples/payouts.py reads a bank statement whole, or refuses it with the cause and books nothing."""

import contextlib

import pytest

from examples import payouts as example
from raftpay import Account
from raftpay.testing import InMemoryClient

STATEMENT = f"""<Document xmlns="urn:iso:std:iso:20022:tech:xsd:camt.053.001.08"><BkToCstmrStmt><Stmt>
<ElctrncSeqNb>1</ElctrncSeqNb><Acct><Id><IBAN>{example.OWN_IBAN}</IBAN></Id></Acct>
<Bal><Tp><CdOrPrtry><Cd>OPBD</Cd></CdOrPrtry></Tp><Amt Ccy="EUR">50</Amt><CdtDbtInd>CRDT</CdtDbtInd></Bal>
<Bal><Tp><CdOrPrtry><Cd>CLBD</Cd></CdOrPrtry></Tp><Amt Ccy="EUR">50</Amt><CdtDbtInd>CRDT</CdtDbtInd></Bal>
<Ntry><Amt Ccy="EUR">10.00</Amt><CdtDbtInd>CRDT</CdtDbtInd><Sts><Cd>BOOK</Cd></Sts>
<BookgDt><Dt>2026-03-02</Dt></BookgDt></Ntry>
<Ntry><Amt Ccy="EUR">10.00</Amt><CdtDbtInd>DBIT</CdtDbtInd><Sts><Cd>BOOK</Cd></Sts>
<BookgDt><Dt>2026-03-02</Dt></BookgDt></Ntry>
<Ntry><Amt Ccy="EUR">7.00</Amt><CdtDbtInd>DBIT</CdtDbtInd><Sts><Cd>PDNG</Cd></Sts></Ntry>
</Stmt></BkToCstmrStmt></Document>"""


@pytest.fixture
def payouts():
    with InMemoryClient() as client:
        client.create_accounts([Account(name, "EUR") for name in (example.MIRROR, example.SUSPENSE, example.CAPITAL)])
        payouts = example.Payouts(client, ":memory:", "")
        with contextlib.closing(payouts.db):
            yield payouts


@pytest.mark.parametrize(
    ("usual", "other"),
    [
        ("<Sts><Cd>BOOK</Cd></Sts>", "<Sts>BOOK</Sts>"),
        ("OPBD", "PRCD"),
        ("<Dt>2026-03-02</Dt>", "<DtTm>2026-03-02T10:00:00</DtTm>"),
        ("10.00", " 10.000 "),
    ],
)
def test_each_spelling_of_a_statement_books_every_line(payouts, usual, other):
    payouts.read_statements(example.parse(STATEMENT.replace(usual, other)))

    assert payouts.report() == [
        "unmatched: statement/2026-03-02/1/0, 10.00 EUR",
        "unmatched: statement/2026-03-02/1/1, -10.00 EUR",
        "bank:mirror: 50.00 EUR",
        "bank:suspense: 0.00 EUR",
    ]


@pytest.mark.parametrize(
    ("usual", "other", "cause"),
    [
        ("<Cd>BOOK</Cd>", "<Prtry>DONE</Prtry>", "Ntry has '' as Sts"),
        ("PDNG", "WHAT", "Ntry has 'WHAT' as Sts"),
        ("<ElctrncSeqNb>1</ElctrncSeqNb>", "", "as ElctrncSeqNb"),
        ("CLBD", "ITBD", "lacks its opening or closing balance"),
        ('"EUR">10', '"USD">10', "expected euros"),
        ("10.00", "10.001", "'10.001'"),
        ("DBIT", "DEBIT", "'DEBIT' as CdtDbtInd"),
        ("<BookgDt><Dt>2026-03-02</Dt></BookgDt>", "", "as BookgDt"),
        ("IBAN>", "Othr>", "as Acct/Id/IBAN"),
        ("Stmt>", "Rpt>", "has no statement"),
        ("</Document>", "", "is not XML"),
    ],
)
def test_a_statement_that_cannot_be_read_whole_is_refused_with_the_cause(payouts, usual, other, cause):
    with pytest.raises(example.NeedsAPerson, match=cause):
        payouts.read_statements(example.parse(STATEMENT.replace(usual, other)))

    assert payouts.report() == ["bank:mirror: 0.00 EUR", "bank:suspense: 0.00 EUR"]
