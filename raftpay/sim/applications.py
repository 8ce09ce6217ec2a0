"""What applications do in some runs, besides paying: transactions, metadata, searches, and retries of refused ids.

history.py checks every answer against the log. Here a payer checks what the log cannot show: that a retry tells him the
same as the first answer did. Called by workload.py.
"""

import random
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from raftpay.client import AsyncClient
from raftpay.ledger import (
    Account,
    AccountsQuery,
    Condition,
    CreateTransferResult,
    OperatorAction,
    Transaction,
    Transfer,
    TransferFlag,
    TransferQuery,
)
from raftpay.sim.clients import ClientAction, ClientOperation
from raftpay.sim.told import ClientHistory, legs_of

# Of the runs; and in those, of what payers would do.
APPLICATION_SHARE: Final = 0.4
_APPLICATION_OPERATION_SHARE: Final = 0.4
# So few values that a search finds many.
_VALUES: Final = 5


class ApplicationGenerator:
    """Those of one run, drawn by themselves, so that other draws stay what they were."""

    def __init__(self, seed: int, client_history: ClientHistory) -> None:
        self.rng = random.Random(f"applications {seed}")
        self.are_used = self.rng.random() < APPLICATION_SHARE
        self._client_history = client_history
        self._sent: list[Transaction] = []
        self._opened = ["nobody"]

    def draw(self, single: Callable[[], Transfer]) -> ClientOperation | None:
        """One, or None if it is not time for it. single: makes a transfer with a new id."""
        rng = self.rng
        if rng.random() >= _APPLICATION_OPERATION_SHARE:
            return None
        choice = rng.random()
        if choice < 0.35 or not self._sent:
            self._sent.append(self._transaction(single))
            return ClientOperation(transaction=self._sent[-1])
        if choice < 0.45:
            return ClientOperation(transaction=Transaction(single().id, reverses=rng.choice(self._sent).id))
        if choice < 0.6:
            flags = rng.choice([0, 0, TransferFlag.PENDING | TransferFlag.MAKER_ONLY])
            transfer = replace(single(), flags=flags, reference=self._value(), metadata=self._pairs())
            return ClientOperation([transfer], pending=transfer.id if flags else "")
        if choice < 0.65:
            self._opened.append(f"m{single().id}")
            return ClientOperation(
                accounts=[Account(self._opened[-1], "EUR", reference=self._value(), metadata=self._pairs())]
            )
        return ClientOperation(ask=self.question())

    def _value(self) -> str:
        return f"v{self.rng.randrange(_VALUES)}"

    def _pairs(self) -> dict[str, str]:
        return {key: self._value() for key in self.rng.sample(["order", "shop", "é"], self.rng.randint(1, 3))}

    def _transaction(self, single: Callable[[], Transfer]) -> Transaction:
        rng = self.rng
        flags = [rng.choice([0, 0, 0, TransferFlag.PENDING]) for _ in range(rng.randint(1, 4))]
        legs = [replace(single(), id="", flags=one, timeout_s=rng.choice([0, 2]) if one else 0) for one in flags]
        conditions = [Condition(legs[0].debit_account, -100, with_holds=rng.random() < 0.5)] * (rng.random() < 0.3)
        return Transaction(single().id, legs, conditions, rng.choice([None, self._pairs()]))

    def question(self) -> ClientAction:
        """A query, a change to an account, or a retry."""
        rng, pairs, value = self.rng, self._pairs(), self._value()
        account, limit = rng.choice(self._opened), rng.choice([1, 20])
        ids = [one.id for one in rng.sample(self._sent, min(3, len(self._sent)))] or ["nobody's"]
        search = TransferQuery(limit=limit, newest_first=rng.random() < 0.5, metadata=pairs)
        action = rng.choice([OperatorAction.FREEZE, OperatorAction.UNFREEZE])
        asks: list[ClientAction] = [
            lambda client: client.lookup_transactions(ids),
            lambda client: client.query_transfers(search),
            lambda client: client.query_transfers(replace(search, metadata=None, reference=value)),
            lambda client: client.list_accounts(AccountsQuery(limit=limit, metadata=pairs)),
            lambda client: client.list_accounts(AccountsQuery(limit=limit, reference=value)),
            lambda client: client.update_account(account, {"order": None, **pairs}),
            lambda client: client.operate(action, account),
            self._retry_transaction,
            self._retry_refused,
        ]
        return rng.choice(asks)

    async def _retry_transaction(self, client: AsyncClient) -> None:
        if (
            transaction := self._client_history.last_transaction
        ) is not None and not self._client_history.has_lost_writes:
            self._client_history.note_repeat(legs_of(transaction))
            self._client_history.by_outcome(transaction, await client.create_transaction(transaction))

    async def _retry_refused(self, client: AsyncClient) -> None:
        if self._client_history.last_refused is not None and not self._client_history.has_lost_writes:
            transfer, result = self._client_history.last_refused
            self._client_history.note_repeat([transfer])
            outcome = await client.create_transfer(transfer)
            # The reason is None if the deadline has passed.
            is_right = outcome.result is CreateTransferResult.ID_ALREADY_FAILED and outcome.reason in (result, None)
            self._client_history.check_retry(transfer, outcome, is_right=is_right)
