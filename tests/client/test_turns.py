"""What a gateway's requests share in one turn changes none of their bytes or errors."""

import asyncio
import enum
import gc
import weakref
from functools import partial

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftpay import Account, Rejected, Transaction, Transfer, TransferFlag
from raftpay.client import batchers, turns
from raftpay.client.arguments import TRANSFER_EVENTS, encode_events, encode_ids
from raftpay.client.record_client import RecordClient
from raftpay.client.transactions import _encode_transactions
from raftpay.ledger import BATCH_EVENTS_MAX
from raftpay.protocol import Operations
from tests.client.clock import run_unhurried
from tests.client.peer import peers, stay_silent

PLAIN = Transfer("t", "a", "b", 1)
TRANSFERS = [
    PLAIN,
    Transfer("hold", "a", "b", 2, flags=TransferFlag.PENDING, metadata={"é": "ü"}),
    Transfer("linked", "a", "b", 3, flags=TransferFlag.LINKED),
    Transfer("imported", "a", "b", 4, flags=TransferFlag.IMPORTED),
    Transfer("adjusted", "", "", 5, flags=TransferFlag.ADJUST, target_id="hold"),
    Transfer("huge", "a", "b", 2**64),
]
KINDS = {
    "transfers": (partial(encode_events, TRANSFER_EVENTS), TRANSFERS),
    "transactions": (
        partial(_encode_transactions, None),
        [
            *(Transaction(leg.id, [leg] * count) for count, leg in enumerate(TRANSFERS, 1)),
            Transaction("undo", reverses="t"),
        ],
    ),
    "ids": (lambda ids: [encode_ids(Operations.lookup_transfers, ids, "linearizable")], ["a", "é" * 40, "", "\ud800"]),
}


def shown(results):
    return [repr(one) if isinstance(one, Exception) else one for one in results]


@pytest.mark.parametrize("kind", KINDS)
@given(places=st.lists(st.integers(0, 6), min_size=1, max_size=4))
@example(places=[0, 1, 0])
@example(places=[2, 0])
@example(places=[3, 3])
@example(places=[4, 0])
@example(places=[0, 5, 1])
@example(places=[6] * 40)
def test_each_item_gets_the_bytes_or_the_error_that_it_would_get_alone(kind, places):
    encode, choices = KINDS[kind]
    items = [choices[place % len(choices)] for place in places]

    assert shown(turns.encode_each(encode, items)) == shown(turns._encode_alone(encode, item) for item in items)


def test_more_events_than_a_request_holds_each_get_their_bytes():
    encode, count = KINDS["transfers"][0], BATCH_EVENTS_MAX + 1

    assert turns.encode_each(encode, [PLAIN] * count) == encode([PLAIN]) * count


def test_flags_that_can_only_be_encoded_fail_no_other_call():
    encode, odd = KINDS["transfers"][0], Transfer("odd", "a", "b", 1, flags=enum.Enum("Flags", {"NONE": 0}).NONE)

    assert turns.encode_each(encode, [odd, PLAIN]) == [*encode([odd]), *encode([PLAIN])]


def test_a_turn_keeps_neither_its_calls_nor_its_client_alive():
    (error,) = turns.encode_each(KINDS["transfers"][0], [TRANSFERS[-1]])
    assert (error.__traceback__, error.__cause__, error.__context__) == (None, None, None)

    async def test():
        async with peers(1) as (node,):
            client = RecordClient([node.address])
            await asyncio.gather(*map(client.make_transfer, TRANSFERS[:2]))
            reference = weakref.ref(client)
            del client
            gc.collect()

            assert reference() is None

    run_unhurried(test())


def test_a_linked_transfer_of_a_turn_is_not_chained_to_the_next_callers():
    async def test():
        async with peers(1) as (node,), RecordClient([node.address]) as client:
            await asyncio.gather(*map(client.make_transfer, [TRANSFERS[2], PLAIN]))

            assert node.batches() == [["linked"], ["t"]]

    run_unhurried(test())


@pytest.mark.parametrize(
    "call",
    [
        lambda client, id_: client.make_transfer(Transfer(id_, "a", "b", 1)),
        lambda client, id_: client.make_transfer(Transfer(id_, "a", "b", 1, flags=TransferFlag.PENDING)),
        lambda client, id_: client.create_transaction(Transaction(id_, [PLAIN, PLAIN])),
        lambda client, id_: client.lookup_transfers([id_]),
        lambda client, id_: client.make_account(Account(id_, "EUR")),
    ],
    ids=["transfers", "holds", "transactions", "lookups", "accounts"],
)
def test_a_turn_is_checked_once_and_an_invalid_call_fails_while_no_node_answers(call, monkeypatch):
    counts = []

    def counted(encode, items):
        return turns.encode_each(lambda some: counts.append(len(some)) or encode(some), items)

    monkeypatch.setattr(batchers, "encode_each", counted)
    monkeypatch.setattr(batchers, "LINGER_S", 3600)

    async def test():
        async with peers(1) as (node,), RecordClient([node.address]) as client:
            node.script.extend([stay_silent] * 3)
            waiting = [asyncio.ensure_future(call(client, "first"))]
            await node.wait_for_requests(1)
            counts.clear()
            waiting += [asyncio.ensure_future(call(client, f"t{number}")) for number in range(20)]
            for _ in range(2):
                await asyncio.sleep(0)
            assert counts == [20]

            waiting.append(asyncio.ensure_future(call(client, "valid")))
            with pytest.raises(Rejected, match="not valid Unicode"):
                await asyncio.wait_for(call(client, "\ud800"), 5)
            assert not any(task.done() for task in waiting)
        await asyncio.gather(*waiting, return_exceptions=True)

    run_unhurried(test())


def test_a_call_that_is_not_checked_yet_is_not_in_doubt_and_is_checked_before_it_is_sent():
    async def test():
        async with peers(1) as (node,), RecordClient([node.address]) as client:
            batcher = client._open_session().batchers["transfers"]
            node.script.append(stay_silent)
            call = batcher.send_unchecked(PLAIN, KINDS["transfers"][0], 5)

            batcher.mark_all_in_doubt()
            batcher._flush()

            assert not client.transfer_creation.in_doubt
            assert call.shared.ids() == {"t"}
            batcher.drop(call)

    run_unhurried(test())
