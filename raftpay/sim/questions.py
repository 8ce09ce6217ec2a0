"""The queries of simulated payers, of every kind that the service answers. Called by workload.py.

history.py checks that every answer matches the books and is new enough. Here a payer only checks that he got what he
    asked for: a transfer that he was told exists must be found.
"""

import random
from typing import Final

from raftpay.client import AsyncClient, Read, Rejected
from raftpay.ledger.records import AccountQuery, AccountsQuery, TransferQuery
from raftpay.service.cursors import RESTART_ADVICE
from raftpay.sim.clients import ClientAction
from raftpay.sim.told import ClientHistory

# Records per page: so few that there are many pages.
PAGE_SIZES: Final = (1, 3, 20)
# Answered from one node's state, however old or at most AGE_MAX_S old.
LOCAL_READ_SHARE: Final = 0.1
RECENT_READ_SHARE: Final = 0.1
AGE_MAX_S: Final = 0.4


class QueryGenerator:
    """Draws queries. accounts: the accounts to query."""

    def __init__(self, rng: random.Random, accounts: list[str], client_history: ClientHistory) -> None:
        self._rng, self._accounts, self._client_history = rng, accounts, client_history

    def draw(self) -> ClientAction:
        rng = self._rng
        choice = rng.random()
        read: Read = (
            "local"
            if choice < LOCAL_READ_SHARE
            else AGE_MAX_S
            if choice < LOCAL_READ_SHARE + RECENT_READ_SHARE
            else "linearizable"
        )
        account, limit, is_new = rng.choice(self._accounts), rng.choice(PAGE_SIZES), rng.random() < 0.5
        choice = rng.random()
        if choice < 0.4:
            ids = rng.sample(self._accounts, 2)
            return lambda client: client.lookup_accounts(ids, read=read)
        if choice < 0.55:
            return self._lookup(read)
        if choice < 0.65:
            query = AccountQuery(account, limit=limit, newest_first=is_new)
            return lambda client: _pages(client, query, read)
        if choice < 0.75:
            query = AccountQuery(account, limit=limit, newest_first=is_new, direction="debit")
            return lambda client: client.account_balances(query, read=read)
        if choice < 0.85:
            time = (
                0
                if self._client_history.latest_time == 0
                else rng.randint(self._client_history.first_time, self._client_history.latest_time)
            )
            return lambda client: client.balance_at(account, time, read=read)
        if choice < 0.9:
            search = TransferQuery(currency="EUR", limit=limit, newest_first=is_new)
            return lambda client: client.query_transfers(search, read=read)
        if choice < 0.95:
            return lambda client: client.list_accounts(AccountsQuery(prefix="a", limit=limit), read=read)
        return lambda client: client.trial_balance(read=read)

    def _lookup(self, read: Read) -> ClientAction:
        """Look up the latest transfers that were made, and one that never was."""
        ids = [*self._client_history.latest_made, "nobody's"]

        async def ask(client: AsyncClient) -> None:
            found = await client.lookup_transfers(ids, read=read)
            if read == "linearizable":
                self._client_history.check_found(ids, found)

        return ask


async def _pages(client: AsyncClient, query: AccountQuery, read: Read) -> None:
    """Two pages, the second by the cursor of the first."""
    page = await client.account_transfers(query, read=read)
    if not page.cursor:
        return
    try:
        await client.account_transfers(
            AccountQuery(query.account_id, limit=query.limit, newest_first=query.newest_first, cursor=page.cursor),
            read=read,
        )
    except Rejected as error:
        # A standby has taken over with a loss, and only one of the two pages was asked of its books.
        if RESTART_ADVICE not in str(error):
            raise
        await _pages(client, query, read)
