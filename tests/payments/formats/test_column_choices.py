"""Each field may come from a column, from --set, from both or from neither."""

from itertools import product

import pytest

from raftpay.errors import ConfigError
from raftpay.payments import Layout
from raftpay.payments.options import Noun
from tests.payments.file_reader import events, read, rejections
from tests.payments.formats.table_reader import payments

PAYMENT = {"debit_account": "firm", "credit_account": "ann", "currency": "EUR", "amount": "10.00"}
PAYMENT_OPTIONS = {"id": "p1", "code": "7", "reference": "rent", "pending": "true", "metadata.order": "o1"}
HOLD = PAYMENT | {"pending": "true", "timeout_s": "60"}
ACCOUNT = {"id": "ann", "currency": "EUR"}
ACCOUNT_OPTIONS = {"code": "7", "reference": "Ann", "flags": "closed", "overdraft_limit": "5.00", "metadata.a": "b"}
FIXED = {"debit_account": "firm", "credit_account": "ann", "currency": "EUR"}
SOURCES = [(), ("column",), ("set",), ("column", "set")]


def result(noun, columns, settings):
    """Return the events of a file with one line, or None if the file or the line is refused."""
    text = f"{','.join(columns)}\n{','.join(columns.values())}\n"
    try:
        batches = read(text.encode(), noun=noun, layout=Layout(set=settings))
    except ConfigError:
        return None
    return None if rejections(batches) else events(batches)


@pytest.mark.parametrize(
    ("noun", "fields"),
    [
        (Noun.PAYMENTS, PAYMENT),
        (Noun.PAYMENTS, FIXED | {"amount_minor": "1000"}),
        *[(Noun.ACCOUNTS, ACCOUNT | {name: value}) for name, value in ACCOUNT_OPTIONS.items()],
        *[
            pytest.param(Noun.PAYMENTS, {name: value} | PAYMENT, marks=pytest.mark.long)
            for name, value in PAYMENT_OPTIONS.items()
        ],
        pytest.param(Noun.PAYMENTS, HOLD, marks=pytest.mark.long),
    ],
)
def test_a_field_means_the_same_from_a_column_and_from_set(noun, fields):
    assert result(noun, fields, {})
    for sources in product(SOURCES, repeat=len(fields)):
        chosen = dict(zip(fields, sources, strict=True))
        columns = {name: value for name, value in fields.items() if "column" in chosen[name]}
        settings = {name: value for name, value in fields.items() if "set" in chosen[name]}
        is_forbidden = settings.keys() & {"id", "amount", "amount_minor"}
        expected = None if is_forbidden else result(noun, columns | settings, {})

        assert result(noun, columns, settings) == expected, chosen


@pytest.mark.parametrize(
    ("text", "amounts"),
    [
        ("amount\n10.00\n10.00\n20.00\n", [1000, 1000, 2000]),
        ("currency,amount\n,10.00\n,10.00\n", [1000, 1000]),
        ("amount\n10.00\n20.00\nTotal 30.00\n", [1000, 2000]),
        ("reference,amount\nMay,10.00\nJune,20.00\nTotal,30.00\n", [1000, 2000]),
        ("amount,reference\n10.00,May\n20.00,June\n30.00,Total\n", [1000, 2000]),
        ("reference,amount\nMay,10.00\n,20.00\n", [1000, 2000]),
        ("id,amount\np1,10.00\np2,20.00\nTotal,30.00\n", [1000, 2000]),
        ("id,reference,amount\np1,May,10.00\np2,Total,5.00\n", [1000, 500]),
        ("id,amount,reference\nsum:1,10.00,May\nsum:2,10.00,\np3,5.00,Total due\n", [1000, 1000, 500]),
    ],
)
def test_between_two_fixed_accounts_every_line_but_a_total_is_paid(text, amounts):
    assert [amount for _, _, amount, _, _ in payments(text, set=FIXED)] == amounts


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("reference,amount\nMay,10.00\nJune,20.00\nTotal,31.00\n", "add up to 30.00"),
        ("reference,amount\nMay,10.00\nJune,20.00\nRent total,30.00\n", "If it is a total, remove it"),
        ("reference,amount\nMay,10.00\nJune,20.00\n,30.00\n", "If it is a total, remove it"),
        ("id,amount\np1,10.00\np2,20.00\nTotal,31.00\n", "add up to 30.00"),
        ("id,amount,currency\np1,10.00,EUR\np2,20.00,EUR\nSumme:,31.00,EUR\n", "add up to 30.00"),
        ("debit_account,amount\nfirm,10.00\nfirm,20.00\nTOTAL,31.00\n", "add up to 30.00"),
        ("debit_account,reference,amount\nfirm,May,10.00\n,June,20.00\n,Grand total,31.00\n", "add up to 30.00"),
        ("debit_account,amount\nfirm,10.00\nfirm,20.00\n,30.00\n", "If it is a total, remove it"),
        ("p1,10.00\nid,amount\np2,20.00\n", "line 1 is above the header"),
    ],
)
def test_between_two_fixed_accounts_a_doubtful_line_is_refused(text, reason):
    with pytest.raises(ConfigError, match=reason):
        payments(text, set=FIXED)


def test_a_fixed_payer_may_be_called_total():
    text = "debit_account,amount\ntotal,10.00\ntotal,10.00\n"

    assert len(payments(text, set=FIXED | {"debit_account": "total"})) == 2
