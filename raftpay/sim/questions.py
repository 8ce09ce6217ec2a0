"""The queries of simulated payers, of every kind that the service answers. Called by workload.py.

history.py checks that every answer matches the books and is new enough. Here a payer only checks that he got what he
    asked for: a transfer that he was told exists must be found.
"""

import random
from typing import Final

from raftpay.client import AsyncClient, Read, Rejected
from raftpay.ledger.records import AccountQuery, AccountsQuery, TransferQuery
from raftpay.service.cursors import BEGIN_AGAIN
from raftpay.sim.clients import Ask
from raftpay.sim.told import Told

# Records per page: so few that there are many pages.
PAGE: Final = (1, 3, 20)
# Answered from one node's state, however old or at most AGE_MAX_S old.
LOCAL: Final = 0.1
RECENT: Final = 0.1
AGE_MAX_S: Final = 0.4


class Questions:
    """Draws queries. accounts: the accounts to query."""

    def __init__(self, rng: random.Random, accounts: list[str], told: Told) -> None:
        self._rng, self._accounts, self._told = rng, accounts, told

    def draw(self) -> Ask:
        rng = self._rng
        choice = rng.random()
        read: Read = "local" if choice < LOCAL else AGE_MAX_S if choice < LOCAL + RECENT else "linearizable"
        account, limit, is_new = rng.choice(self._accounts), rng.choice(PAGE), rng.random() < 0.5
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
            time = 0 if self._told.latest_time == 0 else rng.randint(self._told.first_time, self._told.latest_time)
            return lambda client: client.balance_at(account, time, read=read)
        if choice < 0.9:
            search = TransferQuery(currency="EUR", limit=limit, newest_first=is_new)
            return lambda client: client.query_transfers(search, read=read)
        if choice < 0.95:
            return lambda client: client.list_accounts(AccountsQuery(prefix="a", limit=limit), read=read)
        return lambda client: client.trial_balance(read=read)

    def _lookup(self, read: Read) -> Ask:
        """Look up the latest transfers that were made, and one that never was."""
        ids = [*self._told.latest_made, "nobody's"]

        async def ask(client: AsyncClient) -> None:
            found = await client.lookup_transfers(ids, read=read)
            if read == "linearizable":
                self._told.check_found(ids, found)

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
        if BEGIN_AGAIN not in str(error):
            raise
        await _pages(client, query, read)
