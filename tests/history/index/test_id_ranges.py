"""The ranges of a segment cover all its ids, and leave out the next ids of each family that rises."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftpay.history.index.id_ranges import PREFIXES_MAX, RangeUnion, ranges_of, sortable
from raftpay.history.index.keys import PackedKeys


def uuid7(number):
    return f"0193a0b1-{number >> 12:04x}-7{number & 0xFFF:03x}-8000-{Random(number).getrandbits(48):012x}"


def uuid4(number):
    return f"{Random(number).getrandbits(32):08x}-0000-4000-8000-000000000000"


RISING = {
    "new ids among random ones": [uuid7],
    "prefixes of one length": [lambda n: f"order-{n:06}", lambda n: f"payin-{n:06}", lambda n: f"{n:012}"],
    "prefixes before new ids": [lambda n: f"pay-{uuid7(n)}", lambda n: f"fee-{uuid7(n)}"],
    "letters before a number": [lambda n: f"INV{n:06}", lambda n: f"CRN{n:06}"],
    "digits in the prefix": [lambda n: f"shop7-{n:06}", lambda n: f"shop8-{n:06}"],
    "a prefix within a prefix": [lambda n: f"pay-{n:010}", lambda n: f"pay-fee-{n:06}"],
    "legs and continuations": [lambda n: f"{uuid7(n)}/0", lambda n: f"{uuid7(n)}/1", lambda n: f"{uuid7(n)} 1"],
    "the audit log": [lambda n: f"act {10**18 + n}", lambda n: f"pay {10**18 + n}"],
    "lines of files": [lambda n: f"{'0a' * 12}:1:{n}", lambda n: f"{'fb' * 12}:1:{n}"],
}


@pytest.mark.parametrize("makers", RISING.values(), ids=RISING)
def test_the_next_id_of_each_family_is_outside_the_ranges(makers):
    ids = [make(number) for number in range(1000, 1300) for make in (*makers, uuid4)]

    union = RangeUnion(ranges_of(PackedKeys.of(["", *ids])))

    assert all(sortable(id_) in union for id_ in ids)
    assert [make(1300) for make in makers if sortable(make(1300)) in union] == []


@settings(derandomize=True, max_examples=200, deadline=None)
@given(st.lists(st.text("ab07-:é\0", max_size=4) | st.text("07-", min_size=36, max_size=36), max_size=60))
def test_every_id_is_within_a_range(ids):
    ranges = ranges_of(PackedKeys.of(ids))

    assert all(RangeUnion(ranges).has_any([sortable(id_)]) for id_ in ids if id_)


def test_ids_with_many_prefixes_get_few_ranges():
    ids = [f"customer{number:04}-000001" for number in range(40)] + ["customer9999-000002"] * 9000

    assert len(ranges_of(PackedKeys.of(ids))) <= PREFIXES_MAX + 1
