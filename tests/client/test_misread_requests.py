"""The client refuses what the ledger would misread, and each refusal's advice works."""

from datetime import UTC, datetime, timedelta

import pytest

from raftpay import (
    Account,
    AccountFlag,
    AccountQuery,
    Rejected,
    Transaction,
    Transfer,
    TransferFlag,
    TransferQuery,
    to_json,
    to_nanoseconds,
)
from raftpay.testing import AsyncInMemoryClient, InMemoryClient

MIDNIGHT = datetime(2026, 2, 1, tzinfo=UTC)
UNITS = pytest.mark.parametrize("unit_ns", [10**9, 10**6, 10**3], ids=["seconds", "milliseconds", "microseconds"])
WITH_ACCOUNT_FLAG = Transfer("t", "bank", "ben", 500, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)


@pytest.fixture
def client():
    with InMemoryClient() as client:
        opened = to_nanoseconds(MIDNIGHT - timedelta(days=1))
        names = enumerate(("bank", "ben"))
        client.create_accounts([Account(id_, "EUR", 0, AccountFlag.IMPORTED, timestamp=opened + n) for n, id_ in names])
        yield client


def imported(timestamp):
    return Transfer("old", "bank", "ben", 1, flags=TransferFlag.IMPORTED, timestamp=timestamp)


@pytest.mark.parametrize(
    "send",
    [
        lambda client: client.create_transfer(WITH_ACCOUNT_FLAG),
        lambda client: client.create_transfers([Transfer("first", "bank", "ben", 1), WITH_ACCOUNT_FLAG]),
        lambda client: client.create_transaction(Transaction("whole", [WITH_ACCOUNT_FLAG])),
        lambda _: to_json(WITH_ACCOUNT_FLAG),
    ],
    ids=["alone", "in a batch", "as a leg", "stored for later"],
)
def test_an_account_flag_does_not_turn_a_payment_into_a_hold(client, send):
    with pytest.raises(Rejected, match=r"flags: found an AccountFlag.*leave it out"):
        send(client)

    assert client.create_transfer(Transfer("t", "bank", "ben", 500))
    assert [(ben.balance, ben.credits_pending) for ben in client.lookup_accounts(["ben"])] == [(500, 0)]


async def test_the_async_client_refuses_them_too():
    async with AsyncInMemoryClient() as client:
        with pytest.raises(Rejected, match="found an AccountFlag"):
            await client.create_transfer(WITH_ACCOUNT_FLAG)
        with pytest.raises(Rejected, match="in 1970"):
            await client.balance_at("ben", int(MIDNIGHT.timestamp()))


@UNITS
def test_an_import_in_another_unit_is_refused(client, unit_ns):
    time = to_nanoseconds(MIDNIGHT) // unit_ns

    with pytest.raises(Rejected, match="Expected nanoseconds: multiply"):
        client.create_account(Account("ann", "EUR", flags=AccountFlag.IMPORTED, timestamp=time))
    with pytest.raises(Rejected, match="Expected nanoseconds: multiply"):
        client.create_transfer(imported(time))

    assert client.create_transfer(imported(time * unit_ns))


@UNITS
def test_a_query_in_another_unit_is_refused(client, unit_ns):
    with pytest.raises(Rejected, match=r"query\.time_to: .* in 1970\. Pass a datetime"):
        client.account_transfers(AccountQuery("ben", time_to=to_nanoseconds(MIDNIGHT) // unit_ns))

    # Even this datetime works, whose nanoseconds are the number that was refused.
    early = datetime.fromtimestamp(MIDNIGHT.timestamp() / unit_ns, UTC)
    assert client.query_transfers(TransferQuery(time_to=early)).items == []


@pytest.mark.parametrize("method", ["query_transfers", "account_transfers", "account_balances"])
def test_a_transfer_at_midnight_is_in_one_month_only(client, method):
    assert client.create_transfer(imported(to_nanoseconds(MIDNIGHT)))

    def count(**period):
        query = TransferQuery(**period) if method == "query_transfers" else AccountQuery("ben", **period)
        return len(getattr(client, method)(query).items)

    assert [count(time_to=MIDNIGHT), count(time_from=MIDNIGHT), count(time_to=to_nanoseconds(MIDNIGHT))] == [0, 1, 1]
