"""Everything that the tables of a ledger hold, for tests that ask whether two states are the same to the last cell."""

from array import array
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any

from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.core.ledger.tables.reversed_amounts import ReversedAmounts
from raftpay.model.types import TIME_MAX
from raftpay.support.native.cells import IdRows, InternedTexts, TextColumn

# What a rolled back chain may leave behind, for it changes no answer: the order in the heap of deadlines,
# what was saved for views, and whether a search has to look twice.
WITHOUT_MEANING = {
    "holds.deadlines",
    "accounts.saved",
    "accounts.stamps",
    "accounts.view_number",
    "transfers.is_out_of_order",
}
# The endings of a block follow from its rows.
ELSEWHERE = {"details", "first_limits", "changed_metadata", "blocks", "open", "retained", "endings_known"}
ELSEWHERE |= {"reversals_known", "empty_holds", "on_metadata", "freeze_reasons", "freezes"}
# These exist only to reach other fields quickly, and cannot be seen once they are compiled.
ELSEWHERE |= {"open_cells", "oldest_row"}
# A compiled class shows its properties as it shows its fields.
ELSEWHERE |= {"failed_count", "next_hold_number"}


def contents(state: LedgerTables) -> dict[str, Any]:
    tables = {
        "accounts": state.accounts,
        "transfers": state.transfers,
        "holds": state.holds,
        **{f"block {block.first}": block for block in state.transfers.blocks},
    }
    cells: dict[str, Any] = {"failed_ids": list(state.failed_ids), "volume": state.volume}
    cells["due"] = state.holds.deadlines.due(TIME_MAX, 0, len(state.holds.deadlines))
    cells["empty_holds"] = dict(state.holds.empty_holds)
    reversed_refunds, first = state.transfers.reversed_amounts.reversed_refunds, state.transfers.firsts[0]
    cells["reversed_refunds"] = {row: amount for row, amount in reversed_refunds.items() if amount and row >= first}
    accounts, histories, count = state.accounts, state.histories.rows, len(state.accounts)
    cells["histories.rows"] = [histories[row].tolist() for row in range(count)]
    cells["histories.checkpoints"] = plain(histories.checkpoints)
    cells["details"] = plain([*accounts.details.between(0, count)])
    cells["sparse"] = [list(column.items(0, count)) for column in (accounts.first_limits, accounts.changed_metadata)]
    cells["freeze_reasons"] = [pair for pair in accounts.freeze_reasons.items(0, count) if pair[1]]
    cells["freezes"] = list(accounts.freezes.items(0, count))
    cells["accounts.rows"] = len(accounts.rows), [accounts.rows[id_] for id_ in accounts.ids]
    for name, table in tables.items():
        for column in fields_of(table):
            if f"{name}.{column}" not in {*WITHOUT_MEANING, "accounts.rows"} and column not in ELSEWHERE:
                cells[f"{name}.{column}"] = plain(getattr(table, column))
    return cells


def fields_of(table: object) -> list[str]:
    """Return the names of the table's public fields. A compiled class has a descriptor for each."""
    declared = {name: value for kind in type(table).__mro__[:-1] for name, value in vars(kind).items()}
    names = [name for name, value in declared.items() if isinstance(value, GetSetDescriptorType | MemberDescriptorType)]
    return sorted(name for name in {*names, *getattr(table, "__dict__", ())} if not name.startswith("_"))


def plain(column: Any) -> Any:
    if isinstance(column, array):
        return column.tolist()
    if isinstance(column, list | TextColumn | InternedTexts):
        return [plain(cell) for cell in column]
    if isinstance(column, ReversedAmounts):
        return list(column)
    if isinstance(column, IdRows):
        return sorted(column.items())
    if isinstance(column, dict):
        return [(key, plain(cell)) for key, cell in column.items()]
    return column
