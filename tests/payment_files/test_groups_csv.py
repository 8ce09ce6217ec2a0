"""The CSV of balances escapes what users have named, and gives each currency's sums its own decimals."""

from raftpay.model import GroupTotals
from raftpay.payment_files.csv_export import groups_csv

DECIMALS = {"EUR": 2, "JPY": 0}
EUROS = GroupTotals("=a,b", "EUR", 2, debits_pending=0, debits_posted=1234, credits_pending=7, credits_posted=1229)
YEN = GroupTotals("shop:", "JPY", 1, debits_pending=0, debits_posted=0, credits_pending=0, credits_posted=500)


def test_a_line_is_the_same_alone_and_beside_another_currency() -> None:
    euros = '"\'=a,b",EUR,2,-0.05,12.34,12.29,0.00,0.07\r\n'
    yen = "shop:,JPY,1,500,0,500,0,0\r\n"

    assert groups_csv([EUROS], DECIMALS.__getitem__) == euros
    assert groups_csv([YEN], DECIMALS.__getitem__) == yen
    assert groups_csv([EUROS, YEN], DECIMALS.__getitem__) == euros + yen


def test_no_lines_give_no_text() -> None:
    assert groups_csv([], DECIMALS.__getitem__) == ""
