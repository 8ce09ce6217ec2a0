"""An error is true of the transfer: what may have happened once is never said not to have happened."""

import asyncio
from collections.abc import Coroutine
from decimal import Decimal
from uuid import UUID

import pytest

from raftpay import (
    Account,
    AsyncClient,
    Client,
    ClientError,
    NotCommitted,
    OperatorAction,
    OutcomeUnknown,
    Rejected,
    Transaction,
    TransactionOutcomes,
    Transfer,
)
from raftpay.client import retries
from raftpay.client.connections.batchers import REQUESTS_IN_FLIGHT_MAX, SharedRequest
from raftpay.client.in_doubt import InDoubtIds
from raftpay.model import BATCH_ITEMS_MAX, CreateTransferResult
from tests.client.background import background
from tests.client.peer import (
    Action,
    Peer,
    answer_with,
    carry_out_in_silence,
    hang_up_after,
    node_and_client,
    refuse,
    stay_silent,
)

pytestmark = pytest.mark.unhurried

EXCEEDS_CREDITS = int(CreateTransferResult.EXCEEDS_CREDITS)


@pytest.fixture(autouse=True)
def one_attempt_a_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deadline then comes in a pause. In the middle of an attempt it would leave in doubt what was to be refused."""
    for name in ("SEARCH_PAUSE_S", "SEARCH_PAUSE_S_MAX", "WAIT_FOR_SEARCH_S", "BUSY_PAUSE_S", "BUSY_PAUSE_S_MAX"):
        monkeypatch.setattr(retries, name, 100.0)


def transfer(id_: str) -> Transfer:
    return Transfer(id_, "a", "b", 100)


async def left_in_doubt(node: Peer, client: AsyncClient, *ids: str) -> None:
    """Have these happen without an answer; from then on the node takes nothing."""
    node.script.append(carry_out_in_silence)
    with pytest.raises(OutcomeUnknown):
        await client.create_transfers([transfer(id_) for id_ in ids], deadline_s=0.1)
    node.usual = refuse("unavailable")


async def error_of(call: Coroutine[object, object, object]) -> ClientError:
    with pytest.raises(ClientError) as caught:
        await call
    return caught.value


async def test_a_repeat_of_a_write_in_doubt_is_never_reported_as_not_committed() -> None:
    """With a majority gone the first call ends as unknown; no leader takes the second, and the first is paid later."""
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, "t1")

        again = await error_of(client.create_transfer(transfer("t1"), deadline_s=0.1))
        another = await error_of(client.create_transfer(transfer("t2"), deadline_s=0.1))

        assert (type(again), type(another)) == (OutcomeUnknown, NotCommitted)
        assert "It is safe" not in str(again)
        assert "with the same ids" in str(again)


async def test_a_batch_that_shares_one_id_with_an_earlier_one_may_have_happened() -> None:
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, "t1", "t2")

        shared = await error_of(client.create_transfers([transfer("t2"), transfer("t3")], deadline_s=0.1))
        other = await error_of(client.create_transfers([transfer("t3"), transfer("t4")], deadline_s=0.1))

        assert (type(shared), type(other)) == (OutcomeUnknown, NotCommitted)


@pytest.mark.parametrize("is_answered_late", [False, True])
async def test_a_call_that_its_caller_gave_up_may_have_happened(is_answered_late: bool) -> None:
    async with node_and_client() as (node, client):
        node.script.append(carry_out_in_silence)
        call = asyncio.create_task(client.create_transfer(transfer("t1")))
        await node.wait_for_requests(1)
        if is_answered_late:
            node.arrivals[0].answer()
            await asyncio.sleep(0)

        call.cancel()
        await asyncio.wait([call])
        node.usual = refuse("unavailable")

        assert type(await error_of(client.create_transfer(transfer("t1"), deadline_s=0.1))) is OutcomeUnknown


async def test_an_id_in_flight_for_one_caller_is_in_doubt_for_another() -> None:
    async with node_and_client() as (node, client):
        node.script.append(stay_silent)
        first = asyncio.create_task(client.create_transfer(transfer("t1")))
        await node.wait_for_requests(1)
        node.usual = refuse("overloaded")

        second = await error_of(client.create_transfer(transfer("t1"), deadline_s=0.1))
        node.arrivals[0].answer()

        assert type(second) is OutcomeUnknown
        assert (await first).is_ok


async def test_results_that_were_lost_with_a_long_list_are_not_denied_later() -> None:
    async with node_and_client() as (node, client):
        node.script.append(lambda arrival: arrival.answer())
        node.usual = refuse("unavailable")
        many = [transfer(f"t{number}") for number in range(BATCH_ITEMS_MAX + 1)]

        whole = await error_of(client.create_transfers(many, deadline_s=1.0))
        done = await error_of(client.create_transfer(many[0], deadline_s=0.1))
        never_sent = await error_of(client.create_transfer(many[-1], deadline_s=0.1))

        assert (type(whole), type(done), type(never_sent)) == (OutcomeUnknown, OutcomeUnknown, NotCommitted)


@pytest.mark.parametrize(
    "spoilt", [pytest.param(transfer("t1"), id="by the node"), pytest.param(Transfer("t1", "a", "b", "1"), id="here")]
)
async def test_a_request_that_is_wrong_now_says_nothing_of_the_one_before(spoilt: Transfer) -> None:
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, "t1")
        node.usual = refuse("invalid", message="not to its liking")

        error = await error_of(client.create_transfer(spoilt))

        assert type(error) is OutcomeUnknown
        assert "Correct it and send it, with the same ids" in str(error)


async def test_a_closed_client_does_not_deny_what_it_has_sent() -> None:
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, "t1")

        await client.close()

        assert type(await error_of(client.create_transfer(transfer("t1")))) is OutcomeUnknown
        assert type(await error_of(client.create_transfer(transfer("t2")))) is Rejected


async def test_closing_does_not_deny_what_waits_behind_an_attempt_with_the_same_id() -> None:
    async with node_and_client() as (node, client):
        node.usual, calls = carry_out_in_silence, []
        for id_ in ("t1", "t2", "t1", "t3"):
            calls.append(asyncio.create_task(error_of(client.create_transfer(transfer(id_)))))
            await node.wait_for_requests(min(len(calls), REQUESTS_IN_FLIGHT_MAX))
        await asyncio.sleep(0)

        await client.close()

        assert [type(await call) for call in calls] == [OutcomeUnknown] * 3 + [NotCommitted]


async def test_closing_ends_requests_in_the_order_of_sending(monkeypatch: pytest.MonkeyPatch) -> None:
    """The order must not depend on where the requests lie in memory. Here the later request lies first."""
    places: dict[int, int] = {}
    monkeypatch.setattr(SharedRequest, "__hash__", lambda shared: 7 - places.setdefault(id(shared), len(places)))

    async with node_and_client() as (node, client):
        node.usual, calls, ended = carry_out_in_silence, [], []
        for id_ in ("t1", "t2"):
            calls.append(asyncio.create_task(error_of(client.create_transfer(transfer(id_)))))
            calls[-1].add_done_callback(ended.append)
            await node.wait_for_requests(len(calls))

        await client.close()
        await asyncio.gather(*calls)

        assert ended == calls


async def test_a_request_whose_callers_have_just_given_up_is_not_sent_empty_and_keeps_their_ids() -> None:
    """The deadline and the next attempt come in the same turn of the event loop."""
    async with node_and_client() as (node, client):
        node.usual = carry_out_in_silence
        call = asyncio.create_task(client.create_transfer(transfer("t1")))
        await node.wait_for_requests(1)
        (shared,) = client.transfer_creation._batcher._in_flight

        call.cancel()

        with pytest.raises(ClientError):
            shared.prepare_attempt()


async def test_a_request_remembers_the_ids_of_a_call_that_it_has_dropped() -> None:
    async with node_and_client() as (node, client):
        node.usual = carry_out_in_silence
        gone, waiting = (asyncio.create_task(client.create_transfer(transfer(id_))) for id_ in ("t1", "t2"))
        await node.wait_for_requests(1)
        batcher = client.transfer_creation._batcher
        (shared,) = batcher._in_flight

        gone.cancel()
        shared.prepare_attempt()

        assert batcher.is_in_flight(["t1"])
        waiting.cancel()


def test_a_closed_blocking_client_does_not_deny_what_it_has_sent() -> None:
    with background() as peer:
        client = Client([peer.node.address])
        peer.node.usual = carry_out_in_silence
        with pytest.raises(OutcomeUnknown):
            client.create_transfer(transfer("t1"), deadline_s=2.0)

        client.close()

        with pytest.raises(OutcomeUnknown, match="closed"):
            client.create_transfer(transfer("t1"))
        with pytest.raises(Rejected, match="closed"):
            client.create_transfer(transfer("t2"))


async def test_what_an_earlier_program_may_have_sent_is_never_denied() -> None:
    async with node_and_client() as (node, client):
        node.usual = refuse("unavailable")

        again = await error_of(client.create_transfer(transfer("t1"), deadline_s=0.1, sent_before=True))

        assert type(again) is OutcomeUnknown


async def test_a_permanent_refusal_ends_the_doubt() -> None:
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, "t1", "t2")
        node.usual = answer_with((1, bytes([EXCEEDS_CREDITS, 0])))
        await client.create_transfers([transfer("t1"), transfer("t2")])
        node.usual = refuse("unavailable")

        refused = await error_of(client.create_transfer(transfer("t1"), deadline_s=0.1))
        created = await error_of(client.create_transfer(transfer("t2"), deadline_s=0.1))

        assert (type(refused), type(created)) == (NotCommitted, OutcomeUnknown)


@pytest.mark.parametrize(("trouble", "look"), [(hang_up_after, "the account"), (refuse("unknown"), "the account")])
async def test_an_admin_action_that_may_have_happened_stays_open_until_it_succeeds(trouble: Action, look: str) -> None:
    async with node_and_client() as (node, client):
        node.script.append(trouble)
        first = await error_of(client.operate(OperatorAction.SET_OVERDRAFT_LIMIT, "a"))
        node.usual = refuse("unavailable")

        same = await error_of(client.operate(OperatorAction.SET_OVERDRAFT_LIMIT, "a", deadline_s=0.1))
        other = await error_of(client.operate(OperatorAction.SET_OVERDRAFT_LIMIT, "b", deadline_s=0.1))

        assert (type(first), type(same), type(other)) == (OutcomeUnknown, OutcomeUnknown, NotCommitted)
        assert f"look at {look}" in str(first)


async def test_an_uncertain_change_of_the_members_sends_its_caller_to_the_members() -> None:
    async with node_and_client() as (node, client):
        node.usual = hang_up_after

        added = await error_of(client.add_member("n4", peer="127.0.0.1:1", client="127.0.0.1:2"))
        removed = await error_of(client.remove_member("n4"))

        assert "look at the members" in str(added)
        assert "look at the members" in str(removed)


def test_a_client_that_has_lost_count_is_in_doubt_about_everything() -> None:
    in_doubt = InDoubtIds(ids_max=2)
    in_doubt.add(["a", "b"])
    assert not in_doubt.has_any(["c"])

    in_doubt.add(["c"])
    in_doubt.settle(["a", "b", "c"])

    assert in_doubt.has_any(["d"])


async def test_calls_that_end_together_do_not_look_through_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of 8,000 calls of one request that heard of their deadline looked who else was waiting."""
    looks = []
    waiting_calls = SharedRequest.waiting_calls
    monkeypatch.setattr(SharedRequest, "waiting_calls", lambda shared: looks.append(1) or waiting_calls(shared))

    async with node_and_client() as (node, client):
        # Connected before the deadline runs.
        await client.create_transfer(transfer("first"))
        looks.clear()
        node.usual = stay_silent
        calls = [asyncio.create_task(client.create_transfer(transfer(f"t{n}"), deadline_s=1)) for n in range(1_000)]

        await asyncio.wait(calls)

        assert {type(call.exception()) for call in calls} == {OutcomeUnknown}
        assert len(looks) < 10


async def test_the_failed_repeat_of_an_acknowledged_payment_speaks_only_of_itself():
    async with node_and_client() as (node, client):
        payment = Transfer("order-1", "a", "b", 1)
        assert await client.create_transfer(payment)
        node.usual = refuse("unavailable")

        with pytest.raises(NotCommitted) as raised:
            await client.create_transfer(payment, deadline_s=0.05)

        assert raised.value.args[1] == "This call had no effect. It is safe to send it again, with the same ids"


@pytest.mark.parametrize("id_", [UUID(int=7), Decimal(7)])
@pytest.mark.parametrize(
    "write",
    [
        lambda client, id_: client.create_account(Account(id_, "EUR")),
        lambda client, id_: client.create_transfer(transfer(id_)),
        lambda client, id_: client.hold(id_, "a", "b", 1, timeout_s=0),
        lambda client, id_: client.create_transaction(Transaction(id_, [transfer("")])),
        lambda client, id_: client.void_transaction(id_, "other"),
    ],
)
def test_an_id_that_is_no_string_is_in_doubt_like_its_text(raftpay_memory, write, id_):
    raftpay_memory.lose_next_reply()
    with pytest.raises(OutcomeUnknown):
        write(raftpay_memory, id_)

    for hinder in (raftpay_memory.refuse_next_request, raftpay_memory.close):
        for same in (id_, str(id_)):
            hinder()
            with pytest.raises(OutcomeUnknown):
                write(raftpay_memory, same)


async def test_a_refusal_settles_the_uuid_that_was_sent_although_the_list_has_changed_since():
    async with node_and_client() as (node, client):
        await left_in_doubt(node, client, UUID(int=1), UUID(int=2))
        transfers = [transfer(UUID(int=1))]

        def refuse_after_a_change(arrival):
            transfers[0] = transfer(UUID(int=2))
            arrival.answer_with((1, bytes([EXCEEDS_CREDITS])))

        node.script.append(refuse_after_a_change)
        assert not await client.create_transfers(transfers)

        errors = [await error_of(client.create_transfer(Transfer(UUID(int=n), "a", "b", 1.5))) for n in (1, 2)]
        assert list(map(type, errors)) == [Rejected, OutcomeUnknown]


def test_an_interruption_while_the_answer_is_unpacked_leaves_the_id_in_doubt(raftpay_memory, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    raftpay_memory.create_accounts([Account("a", "EUR"), Account("b", "EUR")])
    monkeypatch.setattr(TransactionOutcomes, "__getitem__", interrupt)
    with pytest.raises(KeyboardInterrupt):
        raftpay_memory.create_transaction(Transaction("t", [transfer("")]))

    raftpay_memory.refuse_next_request()
    with pytest.raises(OutcomeUnknown):
        raftpay_memory.create_transaction(Transaction("t", [transfer("")]))
