"""A message that suggests an option names everything that the option would let through."""

import pytest

from raftpay.errors import ConfigError
from raftpay.payment_files.layout import Layout
from tests.payment_files.file_reader import read, rejections

OURS = "debit_account,credit_account,amount,currency"
THEIRS = "payer,payee,amount,currency"
MAPPED = Layout(map={"amount": "amount"})


def table(header, *ends):
    return (header + "\n" + "".join(f"firm,shop,10,EUR,{end}\n" for end in ends)).encode()


# Each case has a table, its layout, the option that is suggested, and what the message must name.
CASES = {
    "a status beside a harmless column": (
        table(f"{OURS},payout_status,bank_reference", "Paid,X1", "Paid,X2", "Delayed,X3"),
        MAPPED,
        "--ignore-columns",
        ["'bank_reference'", "'payout_status' has 'Paid' in lines 2, 3", "'Delayed' in line 4"],
    ),
    "a sign in the unknown column itself": (
        table(f"{OURS},remark", "urgent", "cancelled"),
        Layout(),
        "--ignore remark",
        ["'cancelled' in line 3"],
    ),
    "one unknown status on all lines": (
        table(f"{OURS},team,status", *["a,Settled"] * 25),
        Layout(),
        "--ignore-columns",
        ["'Settled' in lines 2, 3", "11 and 15 more"],
    ),
    "a misspelt column after a harmless one": (
        table(f"{OURS},team,pendng,due", "a,true,soon"),
        Layout(),
        "--ignore-columns",
        ["'pendng' (did you mean pending?)", "'due'"],
    ),
    "a paid line after many harmless differences": (
        table(f"{OURS},status", *(f"open {number}" for number in range(30)), "paid"),
        MAPPED,
        "--ignore status",
        ["'paid' in line 32"],
    ),
    "several columns of a statement": (
        table(f"{THEIRS},balance,booking date,team", "5,2020-01-01,a"),
        Layout(),
        "--map amount=",
        ["'balance'", "The same goes for 'booking date'", "'team'"],
    ),
    "a statement that may be in cents": (
        table("payer,destination,amount,currency,status", "open"),
        Layout(),
        "--map amount=",
        ["--map amount_minor="],
    ),
    "two amounts": (
        table("payer,payee,Betrag,currency,net pay,reversed", "9,yes"),
        Layout(),
        "--map 'amount=",
        ["'reversed'"],
    ),
    "a column twice": (table(f"{OURS},currency,reversed", "EUR,yes"), Layout(), "--map currency=N", ["'reversed'"]),
    "a missing column": (
        table("payer,shop,amount,currency,reversed", "yes"),
        Layout(),
        "--map credit_account=",
        ["ignored unless you map them: 'shop', 'reversed'"],
    ),
}


@pytest.mark.parametrize(("data", "layout", "option", "named"), CASES.values(), ids=CASES)
def test_the_refusal_of_a_file_names_all_that_its_option_accepts(data, layout, option, named):
    with pytest.raises(ConfigError, match=option) as raised:
        read(data, layout=layout)

    assert [text for text in named if text not in str(raised.value)] == []


@pytest.mark.parametrize(
    ("amount", "effect"), [("-5.00", "pays every negative line"), ("1.000", "every amount that has an unclear mark")]
)
def test_the_refusal_of_a_line_says_what_its_option_does_to_other_lines(amount, effect):
    (rejection,) = rejections(read(f"{OURS}\nfirm,shop,{amount},EUR\n".encode()))

    assert effect in rejection.reason
