"""Spares a new ordinary transfer the lookup of its record.

The record is the request, the time of the outcome, the currency of the accounts and the name of the caller. The last
two never change, so they are remembered from earlier lookups.
"""

from typing import Final
from weakref import WeakKeyDictionary

from raftpay.client import AsyncClient
from raftpay.ledger import Transfer, TransferRecord

_ACCOUNTS_MAX: Final = 200_000


class Foreseen:
    def __init__(self) -> None:
        self._callers: WeakKeyDictionary[AsyncClient, str] = WeakKeyDictionary()
        # By lineage and account: after a restore an id may belong to another account.
        self._currencies: dict[tuple[str, str], str] = {}

    def learn(self, client: AsyncClient, lineage: str, record: TransferRecord) -> None:
        """record: of a transfer that this client has just created."""
        if len(self._currencies) >= _ACCOUNTS_MAX:
            self._currencies.clear()
        self._callers[client] = record.by
        for account in (record.debit_account, record.credit_account):
            self._currencies[lineage, account] = record.currency

    def try_record(self, client: AsyncClient, lineage: str, sent: Transfer, timestamp: int) -> TransferRecord | None:
        """sent: what this client has just created."""
        known = self._currencies.get
        currency = sent.currency or known((lineage, sent.debit_account)) or known((lineage, sent.credit_account))
        # The ledger records no caller before the last node is upgraded.
        by = self._callers.get(client)
        if sent.flags or sent.amount is None or not currency or not by:
            return None
        sides, metadata = (sent.debit_account, sent.credit_account), dict(sorted((sent.metadata or {}).items()))
        return TransferRecord(
            sent.id, *sides, sent.amount, currency, sent.code, sent.reference, 0, "", 0, timestamp, "", metadata, by
        )
