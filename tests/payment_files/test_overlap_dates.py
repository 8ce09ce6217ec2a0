"""The dates that are found in a file's name or in a reference."""

from datetime import date

import pytest

from raftpay.payment_files.dates import dates_in


@pytest.mark.parametrize(
    "text",
    ["28122026", "202612280600", "20261228060059", "28.12.26", "28 Dec 2026", "28-DECEMBER-2026", "Dec 28, 2026"],
)
def test_a_date_is_found(text):
    assert date(2026, 12, 28) in dates_in(f"wages-{text}.csv")


@pytest.mark.parametrize("text", ["32122026", "202612289900", "1.2.26", "10.28.12.26", "Dec 2026", "28 decks 2026"])
def test_other_numbers_are_not_dates(text):
    assert not dates_in(text)
