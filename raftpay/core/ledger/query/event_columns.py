"""Turns columns of rows into columns of transfer events. These are the loops of changes.py that visit every row."""

from typing import Final

from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.sealed_history import BalancedColumns
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.model import continuations
from raftpay.model.change_feed import TransferColumns
from raftpay.model.flags import EXPIRY, KINDS, LINKED, NOTE, PENDING, POST, REVERSAL, VOID
from raftpay.model.records import PendingStatus

# The columns that go from rows into events unchanged, and those of them that are left out if they have only zeros.
_AS_STORED: Final = [name for name in TransferColumns.__struct_fields__ if name in LedgerRow.__struct_fields__]
_OPTIONAL: Final = ("value_date", "hold_total")
# For each kind of row, the kind of its event and the status in the event's record. 0 is an ordinary transfer.
ROW_KINDS: Final[dict[int, tuple[str, PendingStatus]]] = {
    0: ("transfer.made", ""),
    REVERSAL: ("transfer.reversed", ""),
    PENDING: ("hold.placed", "pending"),
    POST: ("hold.posted", ""),
    VOID: ("hold.voided", ""),
    EXPIRY: ("hold.expired", "expired"),
}


def are_linked_to_next(rows: BalancedColumns) -> list[bool]:
    """Return for each row whether the next row belongs to the same atomic group, such as a chain or a transaction."""
    flags = rows["flags"]
    transaction_ids = rows["transaction_id"]
    amounts = rows["amount"]
    reserved = rows["target_amount"]
    are_linked = []
    for place in range(len(flags)):
        bits = flags[place]
        are_linked.append(
            bits & LINKED != 0
            or (bool(transaction_ids[place]) and bits != NOTE)  # A transaction ends with its note.
            # The next row reserves the rest of the hold.
            or (bits != 0 and continuations.has_continuation(bits, amounts[place], reserved[place]))
        )
    return are_linked


def transfer_events(
    accounts: Accounts, rows: BalancedColumns, sequence_offset: int, cursor_head: str, cursor_tail: str
) -> TransferColumns:
    """Build a transfer event for each row. For rows that are not transfers, only sequence and cursor are valid.

    A cursor has the number of the next row between `cursor_head` and `cursor_tail`.
    """
    numbers = rows["row"]
    flags = rows["flags"]
    debits = rows["debit"]
    credits = rows["credit"]
    sequences, cursors, kinds, debit_accounts, credit_accounts, currencies = [], [], [], [], [], []
    for place in range(len(numbers)):
        number = numbers[place]
        bits = flags[place]
        sequences.append(number + sequence_offset)
        cursors.append(f"{cursor_head}{number + 1}{cursor_tail}")
        kinds.append(ROW_KINDS[bits & KINDS][0])
        debit_accounts.append(accounts.ids.text(debits[place]))
        credit_accounts.append(accounts.ids.text(credits[place]))
        currencies.append(accounts.currencies.text(debits[place]))
    unchanged = {name: rows[name] for name in _AS_STORED if name not in _OPTIONAL or any(rows[name])}
    return TransferColumns(
        sequence=sequences,
        cursor=cursors,
        kind=kinds,
        is_linked=are_linked_to_next(rows),
        debit_account=debit_accounts,
        credit_account=credit_accounts,
        currency=currencies,
        by=rows["caller"],
        balances=rows.all[-8:],  # The last columns are the four balances of each of the two accounts.
        **unchanged,
    )
