"""Turns a page of an account's rows into the lines of its activity.

A row that moves money is a line, and so is the first row of a hold. The rows that adjust, continue or void a hold only
change the state on that hold's line. A page reads the same rows as a page of transfers, and most holds end on the page
on which they begin, so few states take a further read.
"""

from collections.abc import Sequence

from raftpay.core.ledger.query import reply_records
from raftpay.core.ledger.query.transfer_status import HoldState
from raftpay.core.ledger.row import LedgerRow
from raftpay.core.ledger.sealed_history import AccountRows, TargetTotals
from raftpay.core.ledger.tables.accounts import Accounts
from raftpay.model.continuations import hold_id
from raftpay.model.flags import CONTINUATION, CONTINUING, ENDING, PENDING, VOID
from raftpay.model.records import ActivityLine


def _has_line(flags: int) -> bool:
    return not flags & VOID and flags & CONTINUATION != CONTINUATION


def has_lines(rows: Sequence[LedgerRow]) -> bool:
    for row in rows:  # noqa: SIM110 - Cython allows no generator here
        if _has_line(row.flags):
            return True
    return False


def states_among(rows: Sequence[LedgerRow]) -> tuple[dict[str, HoldState], list[LedgerRow]]:
    """Return, by id, the states of the holds that these rows end for good, and the first rows of the other holds."""
    endings = {}
    holds = []
    for row in rows:
        flags = row.flags
        if flags & PENDING:
            holds.append(row)
        elif flags & ENDING and not flags & CONTINUING:
            endings[row.target_row()] = row
    states = {}
    for hold in holds:
        ending = endings.get(hold.row)
        if ending is not None:
            states[hold_id(hold.id)] = HoldState.ended(hold, TargetTotals(ending.flags, ending.amount))
    return states, [hold for hold in holds if _has_line(hold.flags) and hold.id not in states]


def activity_lines(
    accounts: Accounts, account: int, page: AccountRows, states: dict[str, HoldState]
) -> list[ActivityLine]:
    """Return the lines for the rows of `page`, which must have the account's balances. `states` has its holds."""
    rows = page.rows
    balances = page.balances
    lines = []
    for index in range(len(rows)):
        row = rows[index]
        flags = row.flags
        if not _has_line(flags):
            continue
        record = reply_records.transfer_record(accounts, row, "", None)
        amount = row.amount
        if flags & PENDING:
            state = states[row.id]
            record = state.applied_to(record)
            amount = state.total
        is_debit = row.debit == account
        signed = -amount if is_debit else amount
        debits_pending, debits_posted, credits_pending, credits_posted = balances[index]
        if flags & CONTINUING and amount < row.target_amount:
            # This partial capture has released its whole hold, and the next row, which has no line, reserves the rest.
            if is_debit:
                debits_pending += row.target_amount - amount
            else:
                credits_pending += row.target_amount - amount
        lines.append(
            ActivityLine(record, signed, is_debit, debits_pending, debits_posted, credits_pending, credits_posted)
        )
    return lines
