"""The client's values and arguments behave as programs expect of any Python object."""

import copy
from enum import Enum

import pytest

from raftpay import AsyncClient, CreateTransferResult, Outcome, TransferFlag
from raftpay.client.outcomes import TRANSFER_RESULTS, Outcomes
from raftpay.wire.tls import hidden_token
from tests.client.background import transfer
from tests.client.peer import peers


def test_a_token_may_be_a_member_of_an_enum_of_strings():
    tokens = Enum("Tokens", {"TILL": "till.secret"}, type=str)

    assert hidden_token(tokens.TILL) == "till.secret"


def test_a_refused_partial_capture_equals_a_plain_outcome_but_has_its_own_advice():
    outcomes = Outcomes(TRANSFER_RESULTS, [(7, bytes([result])) for result in CreateTransferResult])
    outcomes._flags = dict.fromkeys(range(len(outcomes)), TransferFlag.KEEP_REST)
    plain = [Outcome(result, 7) for result in CreateTransferResult]

    assert list(outcomes) == plain == list(outcomes) == list(outcomes)
    assert not any(outcome != other for outcome, other in zip(plain, outcomes, strict=True))
    assert set(outcomes) == set(plain)
    assert repr(list(outcomes)) == repr(plain)
    assert [outcome.retry for outcome in outcomes] != [outcome.retry for outcome in plain]


@pytest.mark.unhurried
async def test_a_copy_of_an_async_client_outlives_its_original():
    async with peers(1) as (node,), copy.copy(AsyncClient([node.address])) as client:
        assert await client.create_transfer(transfer("t"))
        await client._original.close()
