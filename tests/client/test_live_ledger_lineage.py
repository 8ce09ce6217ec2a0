"""Which ledger a client knows: that of the first cluster that can have told it of a payment."""

import asyncio

import pytest

from raftpay.client import AsyncClient, OutcomeUnknown
from raftpay.ledger import Transfer
from raftpay.protocol import EpochInfo
from tests.client.peer import answer_with, peers, refuse

LINEAGE = 5


def test_a_standby_is_told_which_ledger_a_client_pays_in_before_it_can_take_over() -> None:
    """Else it would make payments again that were lost with the first cluster."""

    async def scenario() -> None:
        async with peers(2) as (standby, first), AsyncClient([first.address, standby.address]) as client:
            standby.epoch, first.epoch = EpochInfo(is_open=False, lineage=LINEAGE), EpochInfo(lineage=LINEAGE)
            standby.script.append(answer_with([]))
            standby.usual = refuse("not_leader", leader=first.address)
            await client.lookup_transfers(["t"], address=standby.address)

            await client.create_transfer(Transfer("t", "a", "b", 1))

            await standby.wait_until(lambda: standby.greetings[-1] == LINEAGE)
            assert first.greetings == [None]

    asyncio.run(scenario())


def test_a_client_that_began_before_the_ledger_was_opened_learns_which_it_is() -> None:
    """Else it would not notice that payments are missing after the next restore."""

    async def scenario() -> None:
        async with peers(1) as (node,), AsyncClient([node.address]) as client:
            node.epoch = EpochInfo(is_open=False)
            node.script.append(answer_with([None]))
            await client.lookup_transfers(["t"])
            node.epoch = EpochInfo(lineage=LINEAGE)

            await client.create_transfer(Transfer("t1", "a", "b", 1))
            for connection in list(node.connections):
                connection.abort()
            await client.create_transfer(Transfer("t2", "a", "b", 1))

            assert node.greetings == [None, None, LINEAGE]

    asyncio.run(scenario())


def test_a_new_client_that_meets_a_node_without_the_latest_entry_can_pay() -> None:
    """A node that still takes the ledger for closed names their old lineage."""

    async def scenario() -> None:
        async with peers(2) as (late, leader), AsyncClient([late.address]) as client:
            late.epoch, leader.epoch = EpochInfo(is_open=False, lineage=0), EpochInfo(lineage=LINEAGE)
            late.usual = refuse("not_leader", leader=leader.address)

            await client.create_transfer(Transfer("t", "a", "b", 1))

            assert leader.greetings == [None]

    asyncio.run(scenario())


def test_who_does_not_know_whether_he_paid_before_a_loss_is_told_to_go_on_with_a_new_client() -> None:
    async def scenario() -> None:
        async with peers(1) as (leader,), AsyncClient([leader.address]) as client:
            leader.script += [refuse("unknown"), refuse("restored", message="Nothing was written")]

            with pytest.raises(OutcomeUnknown, match=r"restored: That attempt was refused. An earlier .* a new client"):
                await client.create_transfer(Transfer("t", "a", "b", 1))

    asyncio.run(scenario())
