"""Turns a page of an account's rows into the lines of its activity.

A row that moves money is a line, and so is the first row of a hold. The rows that adjust, continue or void a hold only
change the state on that hold's line. A page reads the same rows as a page of transfers, and most holds end on the page
on which they begin, so few states take a further read.
"""

from collections.abc import Sequence

from raftpay.ledger.flags import CONTINUING, ENDING, PENDING, VOID
from raftpay.ledger.query.reply_records import transfer_record
from raftpay.ledger.query.transfer_status import HoldState, TransferStatusReader
from raftpay.ledger.records import ActivityLine
from raftpay.ledger.row import LedgerRow
from raftpay.ledger.sealed_history import AccountRows, TargetTotals
from raftpay.ledger.slices import Slices
from raftpay.ledger.system_rows import hold_id, is_successor
from raftpay.ledger.tables.accounts import Accounts


def has_line(row: LedgerRow) -> bool:
    flags = row.flags
    return not flags or not (flags & VOID or is_successor(flags))


def activity_lines(
    accounts: Accounts, status: TransferStatusReader, account: int, page: AccountRows
) -> Slices[list[ActivityLine]]:
    """Return the lines for the rows of `page`, which must have the account's balances."""
    holds = [row for row in page.rows if row.flags & PENDING]
    states = _ended_among(holds, page.rows) if holds else {}
    if others := [hold for hold in holds if has_line(hold) and hold.id not in states]:
        states |= yield from status.states(others)
    lines = []
    for row, (debits_pending, debits_posted, credits_pending, credits_posted) in zip(
        page.rows, page.balances, strict=True
    ):
        flags = row.flags
        if flags and not has_line(row):
            continue
        record = transfer_record(accounts, row, "", None)
        amount = row.amount
        if flags & PENDING:
            state = states[row.id]
            record = state.applied_to(record)
            amount = state.total
        is_debit = row.debit == account
        signed = -amount if is_debit else amount
        lines.append(
            ActivityLine(record, signed, is_debit, debits_pending, debits_posted, credits_pending, credits_posted)
        )
    return lines


def _ended_among(holds: Sequence[LedgerRow], rows: Sequence[LedgerRow]) -> dict[str, HoldState]:
    """Return, by id, the state of each hold that one of `rows` ends for good. `holds` are rows of holds."""
    endings = {row.link: row for row in rows if row.flags & ENDING and not row.flags & CONTINUING}
    return {
        hold_id(hold.id): HoldState.ended(hold, TargetTotals(ending.flags, ending.amount))
        for hold in holds
        if (ending := endings.get(hold.row))
    }
