"""Some sequences of a payroll clerk. `make test-payment-stories` plays fresh ones."""

import pytest

from raftpay.payment_files.ids import KeyedIds
from tests.payment_files.payroll.clerk import Way
from tests.payment_files.payroll.sequences import EXACT_WAYS, tally

pytestmark = pytest.mark.medium

FEW = range(1, 13)
MANY = range(1001, 1101)


@pytest.mark.parametrize("seeds", [pytest.param(FEW, id="few"), pytest.param(MANY, id="many", marks=pytest.mark.long)])
@pytest.mark.parametrize("way", EXACT_WAYS)
def test_a_clerk_with_ids_or_numbers_pays_nobody_twice(way, seeds):
    result = tally(seeds, way)

    assert (result.twice, result.stuck) == ([], [])
    assert len(result.missed) <= 0.03 * len(seeds)
    assert result.debt_count > 0


def test_the_oracle_notices_ids_that_depend_on_a_lines_place(monkeypatch):
    id_of, places = KeyedIds.id_of, iter(range(10**9))
    monkeypatch.setattr(KeyedIds, "id_of", lambda ids, parts: id_of(ids, [*parts, str(next(places) % 2)]))
    monkeypatch.setattr("raftpay.payment_files.key_lists.KeyList.check_whole", accept)

    assert tally(FEW, Way.EMPLOYEE).twice


def test_the_oracle_notices_a_renumbered_list_that_is_not_refused(monkeypatch):
    monkeypatch.setattr("raftpay.payment_files.key_lists.KeyList._check_not_renumbered", accept)

    assert tally(FEW, Way.ROW_NUMBER).twice


async def accept(*_):
    pass
