"""The same payments give the same ledger and the same statements, whichever way they come."""

import random

import pytest

from tests.app.cases import CASES, ZERO, case, end, entered, move
from tests.app.entrances import BULK, ENTRANCES, by_client, can_express, statements
from tests.conftest import own_cluster

cluster = own_cluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", CASES)
def test_a_case_is_the_same_through_every_entrance(name, client, web):
    lines, statement = CASES[name]
    client.set_unit("XAU", 4)
    ann, expected = entered(by_client, lines, client, web)

    for entrance in (one for one in ENTRANCES if can_express(one, lines)):
        assert entered(entrance, lines, client, web)[1] == expected, entrance.__name__
    assert statements(web, ann, lines[0]["currency"]) == [statement.split()] * 5


def drawn(rng, *, is_plain):
    """More than a batch of any entrance. Many are refused, so every result depends on the order."""
    for number in range(1100):
        sides, amount = rng.choice([("bank", "ann"), ("ann", "bank"), ("ann", "bank")]), rng.randint(1, 999)
        one = move(*sides, amount, reference=f"order {number}")
        if not is_plain:
            target = rng.randint(max(0, number - 9), number)
            settling = end(rng.choice(["post_pending", "void_pending", "reversal"]), target)
            one = rng.choices([one, move(*sides, amount, "pending"), settling], [8, 1, 1])[0]
            one["flags"] += ["linked"] * (rng.random() < 0.5 or number % 500 > 495)
        yield one
    yield move("bank", "ann", 1)


@pytest.mark.parametrize("seed", range(2))
def test_generated_payments_are_the_same_across_batch_borders(seed, client, web):
    lines = case(ZERO, *drawn(random.Random(seed), is_plain=seed == 0))
    ann, expected = entered(by_client, lines, client, web)

    for entrance in (one for one in BULK if can_express(one, lines)):
        assert entered(entrance, lines, client, web)[1] == expected, entrance.__name__
    first, *others = statements(web, ann, "EUR")
    assert 100 < len(first) < 1000
    assert others == [first] * 4
