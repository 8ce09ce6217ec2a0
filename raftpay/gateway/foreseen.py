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
        self._callers[client] = record.by
        self._note(lineage, record.debit_account, record.credit_account, record.currency)

    def _note(self, lineage: str, debit_account: str, credit_account: str, currency: str) -> None:
        if len(self._currencies) >= _ACCOUNTS_MAX:
            self._currencies.clear()
        self._currencies[lineage, debit_account] = self._currencies[lineage, credit_account] = currency

    def try_record(self, client: AsyncClient, lineage: str, sent: Transfer, timestamp: int) -> TransferRecord | None:
        """sent: what this client has just created."""
        sides, known = (sent.debit_account, sent.credit_account), self._currencies.get
        of_debit, of_credit = known((lineage, sides[0])), known((lineage, sides[1]))
        currency = sent.currency or of_debit or of_credit
        # The ledger records no caller before the last node is upgraded.
        by = self._callers.get(client)
        if sent.flags or sent.value_date or sent.amount is None or not currency or not by:
            return None
        if not (of_debit and of_credit):
            self._note(lineage, *sides, currency)
        metadata = dict(sorted(sent.metadata.items())) if sent.metadata else {}
        asked = sent.id, *sides, sent.amount, currency, sent.code, sent.reference
        return TransferRecord(*asked, 0, "", 0, timestamp, "", metadata, by, refunded=0)
