"""A message that suggests an option names everything that the option would let through."""

import pytest

from raftpay.errors import ConfigError
from raftpay.payment_files import Layout, Noun
from tests.payment_files.file_reader import read, rejections

OURS = "debit_account,credit_account,amount,currency"
THEIRS = "payer,payee,amount,currency"
MAPPED = Layout(map={"amount": "amount"})


def table(header, *ends):
    return (header + "\n" + "".join(f"firm,shop,10,EUR,{end}\n" for end in ends)).encode()


# Each case has a table, its layout, the option that is suggested, and what the message must name.
CASES = {
    "two columns beside a mapped one": (
        table(f"{OURS},payout_status,bank_code", "Paid,X1", "Paid,X2", "Delayed,X3"),
        MAPPED,
        "--ignore payout_status --ignore bank_code",
        ["'payout_status' has 'Paid', 'Delayed'", "'bank_code' has 'X1', 'X2', 'X3'"],
    ),
    "a remark in any language": (
        table(f"{OURS},Remarque", "", "ne pas payer"),
        MAPPED,
        "--ignore Remarque",
        ["'Remarque' has 'ne pas payer'"],
    ),
    "a column of a table without a header": (
        b"firm,ann,10,EUR,\nfirm,bob,7,EUR,cancelled\n",
        Layout(map={"debit_account": 1, "credit_account": 2, "amount": 3, "currency": 4}),
        "--ignore 'column 5'",
        ["'column 5' has 'cancelled'"],
    ),
    "a misspelt column": (
        table(f"{OURS},team,pendng", "a,true"),
        Layout(),
        "--ignore team --ignore pendng",
        ["'pendng' (did you mean pending?)"],
    ),
    "a rare value below many frequent ones": (
        table(f"{OURS},status", *(f"open {number % 9}" for number in range(30)), "paid"),
        MAPPED,
        "--ignore status",
        ["'paid'", "and other values"],
    ),
    "several columns of a statement": (
        table(f"{THEIRS},balance,booking date", "5,2020-01-01"),
        Layout(),
        "--map amount=",
        ["'balance'", "The same goes for 'booking date'"],
    ),
}


@pytest.mark.parametrize(("data", "layout", "option", "named"), CASES.values(), ids=CASES)
def test_the_refusal_of_a_file_names_all_that_its_option_accepts(data, layout, option, named):
    with pytest.raises(ConfigError, match=option) as raised:
        read(data, layout=layout)

    assert [text for text in named if text not in str(raised.value)] == []


def test_a_mapped_file_of_accounts_is_refused_for_an_unknown_column():
    with pytest.raises(ConfigError, match="'Découvert' has '0'"):
        read("Compte,currency,Découvert\ncy,EUR,0\n".encode(), noun=Noun.ACCOUNTS, layout=Layout(map={"id": "Compte"}))


@pytest.mark.parametrize(
    ("amount", "effect"), [("-5.00", "pays every negative line"), ("1.000", "every amount that has an unclear mark")]
)
def test_the_refusal_of_a_line_says_what_its_option_does_to_other_lines(amount, effect):
    (rejection,) = rejections(read(f"{OURS}\nfirm,shop,{amount},EUR\n".encode()))

    assert effect in rejection.reason
