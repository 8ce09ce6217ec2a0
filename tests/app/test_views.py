"""The compiled code that writes JSON gives the same bytes as the Python views."""

import random
from datetime import date

import msgspec
import pytest
from msgspec.structs import replace

from raftpay import native
from raftpay.app.views import TransferView, transfer_json
from raftpay.ledger import TransferFlag, TransferRecord
from raftpay.times import timestamp_of

pytestmark = pytest.mark.skipif(not native.IS_COMPILED, reason="raftpay is not compiled")

DAY_NS = 86_400 * 10**9
PLAIN = TransferRecord("t1", "ann", "bob", 5, "EUR", 0, "", 0, "", 0, 1_800_000_000 * 10**9, "")
# The long texts make the JSON end on either side of the compiled code's buffer.
TEXTS = ["", "é€😀\u2028", *(f"a{chr(code)}" for code in range(128)), *("x" * size for size in range(3800, 3900))]
NUMBERS = [0, 9, 10, 99, 100, 10**18 - 1, 10**18, 2**63 - 1]
VALUES = {
    **dict.fromkeys(("id", "debit_account", "credit_account", "reference", "target_id", "by", "transaction_id"), TEXTS),
    **dict.fromkeys(("amount", "code", "timeout_s", "timestamp", "hold_total"), NUMBERS),
    **dict.fromkeys(("captured", "remaining", "expires_at", "refunded"), (None, *NUMBERS)),
    "currency": ["JPY", "KWD", "PTS", "UNKNOWN"],
    "flags": [1 << bit | TransferFlag.LINKED.value * is_linked for bit in range(20) for is_linked in (0, 1)],
    "pending_status": ["", "pending"],
    "metadata": [{"b": '"', "a": "é"}, {"long": "x" * 5000}],
    "value_date": [date(2026, 1, 31)],
}


@pytest.mark.parametrize("name", TransferRecord.__struct_fields__)
def test_a_transfer_is_encoded_like_its_view(name):
    for value in VALUES[name]:
        record, units = replace(PLAIN, **{name: value}), {"PTS": 18}

        assert transfer_json(record, units) == msgspec.json.encode(TransferView.of(record, units))
        assert msgspec.json.decode(transfer_json(record, units))["time"] == timestamp_of(record.timestamp)


def test_timestamps_are_those_of_python():
    rng = random.Random(0)
    # These days include leap years, the year 2000, which is one, and the year 2100, which is not.
    days = [*range(1500), *range(10_900, 11_400), *range(47_400, 47_900)]
    times = [0, 2**63 - 1, *(day * DAY_NS + DAY_NS - 1 for day in days), *(rng.randrange(2**63) for _ in range(3000))]

    assert [*map(native.json_text.timestamp_of, times)] == [*map(timestamp_of, times)]
