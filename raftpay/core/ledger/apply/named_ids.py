"""Lists the ids that applying a command may look up, so that their rows can be read from disk first (query/history.py).

To *spare* a target or a reversed transaction is to leave it out because it is in memory now.
"""

from collections.abc import Iterable

from raftpay.core.ledger.apply.readers import IdReader
from raftpay.core.ledger.items import DecodedCommand, Item, TransactionItem, TransferCommand
from raftpay.core.ledger.notes import freeze_note_id
from raftpay.core.ledger.query.history import NamedIds
from raftpay.core.ledger.row_cells import Row
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.model import fields
from raftpay.model.audit import audit_id
from raftpay.model.flags import NOTE, REVERSAL
from raftpay.model.types import (
    LEGS_MAX,
    AuditEvent,
    ChangeFreeze,
    Command,
    CreateTransactions,
    CreateTransfers,
    ExpireHold,
    ReplaySteps,
    SpendId,
    Step,
)
from raftpay.support.native import cells
from raftpay.support.native.cells import TextColumn


class IdLister:
    """Lists the ids of one command after another."""

    def __init__(self, tables: LedgerTables) -> None:
        self._tables = tables
        self._transfers = tables.transfers
        self._reader = IdReader(tables)
        self._transaction = TransactionItem()
        self._row = Row()

    def ids_named_by(self, command: Command | TransferCommand) -> NamedIds:
        """Return the ids for which the command may need the disk.

        Only a `TransferCommand` has its reversed transactions spared. So for a `Command`, the result stays enough for
        as long as `is_target_in_memory` stays true of its targets, which a dry run relies on.
        """
        self._ids = TextColumn()
        self._target_ids: list[str] = []
        self._refunded_ids: list[str] = []
        self._reversed_ids: list[str] = []
        if isinstance(command, TransferCommand):
            self._add_command(command, spares_targets=True, spares_transactions=True)
        else:
            for request in command.requests:
                if isinstance(request, CreateTransfers | CreateTransactions):
                    self._add_command(DecodedCommand(request), spares_targets=True, spares_transactions=False)
                elif isinstance(request, ReplaySteps):
                    self._add_steps(request.steps)
                elif isinstance(request, AuditEvent):
                    self._add_freeze(request)
        return NamedIds(self._ids, self._target_ids, self._refunded_ids, self._reversed_ids)

    def is_target_in_memory(self, target_id: str) -> bool:
        """Return whether a transfer that targets `target_id` can be applied without reading the target from disk.

        That is so if the target's newest row is in memory. The exception is a hold that has ended and whose block has
        left memory, because it may have been continued in rows that are only on disk.
        """
        return self._usable_row(cells.key_of(target_id), target_id) != cells.NOT_FOUND

    def _usable_row(self, key: int, target_id: str) -> int:
        transfers = self._transfers
        row = transfers.target_row(key, target_id)
        if row == cells.NOT_FOUND or row >= transfers.oldest_row:
            return row
        is_open = self._tables.holds.is_open(transfers.hold_number_of(row))
        return row if is_open else cells.NOT_FOUND

    def _add(self, id_: str) -> None:
        if id_:
            self._ids.push(id_)

    def _add_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            request = step.request
            if isinstance(request, CreateTransfers | CreateTransactions):
                first = len(self._ids)
                self._add_command(DecodedCommand(request), spares_targets=False, spares_transactions=False)
                self._target_ids += self._ids[first:]  # A replay can also expire a hold that it sends again.
            elif isinstance(request, ExpireHold):
                self._add(request.set_by)
                self._add(request.hold_id)
                self._target_ids.append(request.hold_id)
            elif isinstance(request, SpendId):
                self._add(request.id)
            elif isinstance(request, AuditEvent):
                self._add(audit_id(step.time))
                self._add_freeze(request)

    def _add_freeze(self, event: AuditEvent) -> None:
        if isinstance(event.change, ChangeFreeze):
            self._add(freeze_note_id(event.change.account_id, event.change.id))

    def _add_command(self, command: TransferCommand, spares_targets: bool, spares_transactions: bool) -> None:
        self._ids.reserve(command.count, command.id_bytes)
        if command.try_list_plain_ids(self._ids):
            return
        self._reader.begin_command(command)
        for position in range(command.count):
            item = self._reader.at(position)
            self._add(item.id)
            if item.target_id:
                self._add_target(item, spares_targets)
        self._reader.end()
        transaction = self._transaction
        for number in range(command.transaction_count):
            command.load_transaction(number, transaction)
            self._add(transaction.id)
            if transaction.reverses:
                self._add_reversed(transaction, spares_transactions)

    def _add_target(self, item: Item, is_spared: bool) -> None:
        transfers = self._transfers
        row = self._usable_row(item.target_key, item.target_id) if is_spared else cells.NOT_FOUND
        if row == cells.NOT_FOUND:
            self._add(item.target_id)
            self._target_ids.append(item.target_id)
        if item.flags & REVERSAL and (row == cells.NOT_FOUND or transfers.flags_of(row) & REVERSAL):
            self._refunded_ids.append(item.target_id)

    def _add_reversed(self, transaction: TransactionItem, is_spared: bool) -> None:
        """Add the transaction that this one reverses, and the ids that the undoing legs may get."""
        transfers = self._transfers
        row = transfers.row_by_id(cells.key_of(transaction.reverses), transaction.reverses)
        leg_count = LEGS_MAX
        needs_disk = True
        if is_spared and row != cells.NOT_FOUND and transfers.flags_of(row) == NOTE:
            first_leg_row = transfers.read(row, self._row).first_leg_row()
            leg_count = min(LEGS_MAX, row - first_leg_row)
            # Reversing a refund needs the payment that it refunded, which may be on disk.
            needs_disk = False
            for leg_row in range(first_leg_row, row):
                if transfers.flags_of(leg_row) & REVERSAL:
                    needs_disk = True
        if needs_disk:
            self._add(transaction.reverses)
            self._reversed_ids.append(transaction.reverses)
        for index in range(leg_count):
            self._add(fields.leg_id(transaction.id, index))
