"""Takes a snapshot of the ledger's whole state and serialises it. ledger.py calls this module, and loader.py reads the
result back.

Creating a `LedgerSnapshot` is cheap and happens between two commands. It copies the statuses of holds, and takes a
view of the accounts' values that change in place (tables/account_views.py). For the blocks of rows it keeps references,
and for append-only columns it keeps only their length. `LedgerSnapshot.chunks` serialises all this later, possibly in
another thread, while the ledger keeps applying commands. That is safe because the data that was not copied no longer
changes. Rows that left memory earlier are not in the snapshot, but in the sealed history on disk.

A large ledger first calls `write_tables`, which puts its older accounts and holds into table files. Most of those files
exist already, from the last snapshot. Without that call, the snapshot has everything itself.

The loader applies a snapshot's rows to its *opening* balances, which are those at the start of the oldest segment in
memory, and must arrive at its current balances.

messages.py describes the format. A snapshot of version n + 1 has the row columns of command version n. Several parts
changed with command version 4. `v4_start` has the row and the account at which the ledger began to use that version. It
is None until then, and the snapshot keeps to the older parts.
"""

from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import compress
from typing import Final, cast

from msgspec import Raw, Struct, structs

from raftpay.core.ledger.row import FIRST_VERSION, LedgerRow, RowBlock, columns_of
from raftpay.core.ledger.snapshot.account_files import AccountFileWriter, AccountLayout
from raftpay.core.ledger.snapshot.digest import HasherState
from raftpay.core.ledger.snapshot.hold_files import HoldFileWriter, StoredHolds, open_holds_between
from raftpay.core.ledger.snapshot.messages import (
    ACCESS_VERSION,
    PART_ROWS,
    AccessPart,
    AccountDetailsPart,
    AccountsPart,
    BlockHead,
    BoundaryHead,
    FailedPart,
    FilesPart,
    FirstLimitsPart,
    FreezeReasonsPart,
    FreezesPart,
    LedgerHead,
    MetadataPart,
    OpeningPart,
    RefusalsPart,
    RetainedHoldsPart,
    ReversedPart,
    RowsPart,
    RunsPart,
    SettingsPart,
    StatusesPart,
    Version4Part,
    in_parts,
    packed_message,
    spans,
)
from raftpay.core.ledger.snapshot.window import RowWindow
from raftpay.core.ledger.table_files import TableFiles, TableRef
from raftpay.core.ledger.tables.account_columns import encodable_texts, pack_numbers, texts_between
from raftpay.core.ledger.tables.account_views import AccountsView
from raftpay.core.ledger.tables.holds import HoldTable, place_of
from raftpay.core.ledger.tables.ledger_tables import LedgerTables
from raftpay.core.ledger.tables.reversed_amounts import entries_of
from raftpay.model.types import CALLERS_VERSION, FREEZE_VERSION, SETTINGS_VERSION, TABLE_FILES_VERSION
from raftpay.support.native.cells import TextColumn, packed_rows

# A view of the accounts is read for this many messages at a time.
_PARTS_PER_READ: Final = 16


@dataclass(slots=True)
class FileLayout:
    """The table files of a ledger's last snapshot, on which the next one builds."""

    accounts: AccountLayout = field(default_factory=AccountLayout)
    holds: Sequence[StoredHolds] = ()

    def __bool__(self) -> bool:
        return bool(self.accounts.groups or self.holds)


def _oldest_version(tables: LedgerTables) -> int:
    """Return the oldest format version that can express the state, apart from its rows and table files."""
    if tables.required_version >= FREEZE_VERSION:
        return tables.required_version + 1
    if tables.settings.values:
        return SETTINGS_VERSION + 1
    if tables.v4_start is not None:
        return CALLERS_VERSION + 1
    return ACCESS_VERSION if tables.access else ACCESS_VERSION - 1


class LedgerSnapshot:
    """A point-in-time view of the ledger, which must be created between two commands.

    `fold` has the running hashes of the state digest. `files` is None if the snapshot must not use table files.
    `layout` is the ledger's record of the table files of its last snapshot, which `note_stored` updates.
    """

    def __init__(
        self,
        tables: LedgerTables,
        fold: HasherState,
        window: RowWindow,
        *,
        time: int,
        files: TableFiles | None,
        layout: FileLayout,
    ) -> None:
        accounts = tables.accounts
        transfers = tables.transfers
        holds = tables.holds
        self._columns = accounts
        # The oldest blocks in memory are omitted if they are already on disk and have no open hold.
        omitted_blocks = window.count_needless_blocks()
        self._v4_start = (
            None if tables.v4_start is None else Version4Part(*tables.v4_start, transfers.notes, holds.open_count)
        )
        self._head = LedgerHead(
            version=max(_oldest_version(tables), transfers.open.version + 1),
            sizes=window.sizes.replicated,
            time=time,
            volume=str(tables.volume),
            last_timestamp=transfers.last_timestamp,
            last_expiry_at=transfers.last_expiry_at,
            is_out_of_order=transfers.is_out_of_order,
            expiries=transfers.expiries,
            accounts=len(accounts),
            movements=len(transfers),
            failed=transfers.failed_count,
            dropped_blocks=transfers.dropped_blocks + omitted_blocks,
            holds=holds.next_hold_number - transfers.first_number,
            boundaries=[
                BoundaryHead(
                    boundary.number, boundary.block, boundary.row, boundary.failed, boundary.accounts, boundary.time
                )
                for boundary in window.boundaries
            ],
            fold=fold,
        )
        # Copy the data that changes in place. Everything else is append-only, or is copied before it changes.
        self._holds = HoldTable(0)
        self._holds.statuses[:] = holds.statuses
        self._holds.hold_numbers[:] = holds.hold_numbers
        self._freeze_reasons = accounts.freeze_reasons.copy()
        self._freezes = accounts.freezes.copy()
        self._access = [*tables.access.values()]
        self._settings = tables.settings.values.copy()
        self._reversed_amounts = [] if self._v4_start else transfers.reversed_amounts.shared_parts()
        self._retained = transfers.retained.parts()
        self._blocks = transfers.blocks[omitted_blocks:]
        # The index of the first status to write. Since command version 4, the holds before the snapshot's first block
        # need none: the snapshot keeps such a hold only if it is open, so the loader knows its status.
        self._first_status = place_of(holds.hold_numbers, self._blocks[0].first_hold_number) if self._v4_start else 0
        # These are the accounts with their opening balances, and as they are now.
        self._views = [window.boundaries[0].balances, accounts.view()]
        self._files = files
        # There are three layouts: the ledger's own, a copy of it as it is now, and the one that `write_tables` makes.
        self._ledger_layout = layout
        self._measured = window.measured
        self._old_layout = FileLayout(layout.accounts, layout.holds)
        self._layout = FileLayout()

    def write_tables(self) -> Iterator[None]:
        """Write the table files that this snapshot lacks, in steps. This may run in any thread, before `chunks`."""
        if self._files is not None:
            size = self._columns.details.group_accounts
            accounts = yield from self._account_writer().write(self._old_layout.accounts)
            holds = HoldFileWriter(self._files, self._retained, self._holds, size)
            self._layout = FileLayout(accounts, (yield from holds.write(self._old_layout.holds)))

    def _account_writer(self) -> AccountFileWriter:
        assert self._files is not None
        return AccountFileWriter(self._files, self._columns, *self._views)

    @property
    def table_refs(self) -> list[TableRef]:
        """Return the table files that this snapshot needs. Groups with equal content share a file."""
        return [*dict.fromkeys([*self._layout.accounts.refs, *(file.ref for file in self._layout.holds)])]

    def note_stored(self) -> None:
        """Let later snapshots build on the table files of this one, which is durable. Call this between commands."""
        self._ledger_layout.accounts = self._layout.accounts
        self._ledger_layout.holds = self._layout.holds

    def release(self) -> None:
        """Free the memory that only this snapshot needs. `chunks` must not be called afterwards."""
        self._views = []
        self._blocks = []
        self._retained = []

    def chunks(self) -> Iterator[bytes]:
        """Yield the snapshot's bytes, a few hundred kilobytes at a time. May run in any thread, and more than once."""
        return map(packed_message, self._messages())

    def _messages(self) -> Iterator[Struct]:
        # Raise the snapshot's version if a full block of rows uses newer columns. The constructor checked only the
        # block that was being filled, because full blocks never change and can be checked later.
        closed = (*self._blocks[:-1], *(part.cells for part in self._retained))
        row_version = max([self._head.version - 1, *(cells.version for cells in closed)])
        if self._layout:
            row_version = max(row_version, TABLE_FILES_VERSION)
        yield structs.replace(self._head, version=row_version + 1)
        if self._v4_start:
            yield self._v4_start
        opening, view = self._views
        # The accounts before this number are in table files, so the messages have only the others.
        start = len(self._layout.accounts.groups) * self._columns.details.group_accounts
        if self._layout:
            yield from self._files_messages()
        for first, last, values in _values_in_parts(view, start):
            references, metadata = self._columns.details.between(first, last)
            yield self._accounts(first, last, values, references)
            if self._v4_start and last > self._v4_start.account:
                yield self._account_details(first, last, metadata)
        yield from map(MetadataPart, in_parts(view.changed_metadata.items(start, len(view))))
        reasons = ((number, reason) for number, reason in self._freeze_reasons.items(0, len(view)) if reason)
        yield from map(FreezeReasonsPart, in_parts(reasons))
        yield from map(FreezesPart, in_parts(self._freezes.items(0, len(view))))
        for _, _, values in _values_in_parts(opening, start):
            # The first four columns are the balances.
            yield OpeningPart(values[:4])
        statuses = self._holds.statuses[self._first_status :]
        for first, last in spans(len(statuses)):
            yield StatusesPart(pack_numbers(statuses[first:last]))
        yield from map(FirstLimitsPart, in_parts(view.first_limits.items(start, len(view))))
        # Since command version 4, a snapshot has no refunded amounts, because the loader recomputes them.
        yield from map(ReversedPart, in_parts(entries_of(self._reversed_amounts)))
        yield from map(AccessPart, in_parts(self._access))
        yield from map(SettingsPart, in_parts(self._settings.items()))
        yield from self._retained_holds(row_version)
        for block in self._blocks:
            yield from self._block(block, row_version)

    def _files_messages(self) -> Iterator[Struct]:
        """Yield the message that names the table files, and then a hash of each stored group's current balances.

        A *group* is a range of accounts that are stored together. Its files have only the opening balances, so the
        loader computes the current ones by replaying the rows, and checks them against the hash.
        """
        accounts = self._layout.accounts
        holds = [file.message for file in self._layout.holds]
        size = self._columns.details.group_accounts
        # The metadata of new accounts counts towards the size at which a segment ends. `_measured` says up to which
        # account it has been added up for the current segment, and its bytes so far. Without that pair, the loaded
        # ledger would have to read the table files to measure it again.
        yield FilesPart(size, [*accounts.groups], {**accounts.changes}, holds, self._measured)
        yield from map(self._account_writer().replayed, range(len(accounts.groups)))

    def _retained_holds(self, row_version: int) -> Iterator[RetainedHoldsPart]:
        """Yield the open holds that were kept in memory when their blocks were freed, and that are in no file.

        There may be a million of them, so they are encoded straight from their columns, without LedgerRow objects.
        """
        first_unfiled_hold_number = self._layout.holds[-1].hold_numbers[-1] + 1 if self._layout.holds else 0
        pieces = list[bytes]()
        count = 0
        for part, is_open in open_holds_between(
            self._retained, self._holds, first_unfiled_hold_number, self._holds.next_hold_number
        ):
            columns = (part.rows, *part.cells.all[: len(columns_of(row_version))])
            places = array("q", compress(range(len(part)), is_open))
            while places:
                batch = places[: PART_ROWS - count]
                places = places[PART_ROWS - count :]
                pieces.append(packed_rows(columns, batch))
                count += len(batch)
                if count == PART_ROWS:
                    yield _retained_holds_part(pieces, count)
                    pieces = []
                    count = 0
        if count:
            yield _retained_holds_part(pieces, count)

    def _block(self, block: RowBlock, row_version: int) -> Iterator[Struct]:
        """Yield the messages for a block, without the rows that were added to it after the snapshot was taken."""
        yield BlockHead(block.first, block.first_hold_number, block.first_failed)
        for first, last in spans(min(len(block.ids), self._head.movements - block.first)):
            original_texts = block.texts(FIRST_VERSION)
            if runs := [column.runs(first, last) for column in block.texts(row_version)[len(original_texts) :]]:
                yield RunsPart(
                    [(pack_numbers(counts), encodable_texts(texts, 0, len(texts))) for counts, texts in runs]
                )
            numbers = [pack_numbers(column[first:last]) for column in block.columns(row_version)]
            for place in range(len(block.columns(FIRST_VERSION)), len(numbers)):
                # A column that is newer than the first version is stored as b"" if all its values are 0.
                if numbers[place] == bytes(len(numbers[place])):
                    numbers[place] = b""
            yield RowsPart([encodable_texts(column, first, last) for column in original_texts], numbers)
        for first, last in spans(min(len(block.failed), self._head.failed - block.first_failed)):
            ids = block.failed[first:last]
            yield RefusalsPart(ids, block.refusals[first:last]) if self._v4_start else FailedPart(ids)

    def _accounts(self, first: int, last: int, values: list[bytes], references: TextColumn) -> AccountsPart:
        accounts = self._columns
        *balances, limits, guards = values
        return AccountsPart(
            ids=encodable_texts(accounts.ids, first, last),
            currencies=encodable_texts(texts_between(accounts.currencies, first, last), 0, last - first),
            references=encodable_texts(references, 0, last - first),
            codes=pack_numbers(accounts.codes[first:last]),
            flags=pack_numbers(accounts.flags[first:last]),
            guards=guards,
            limits=limits,
            created_at=pack_numbers(accounts.created_at[first:last]),
            balances=balances,
        )

    def _account_details(self, first: int, last: int, metadata: TextColumn) -> AccountDetailsPart:
        accounts = self._columns
        return AccountDetailsPart(
            callers=encodable_texts(texts_between(accounts.callers, first, last), 0, last - first),
            first_metadata=encodable_texts(metadata, 0, last - first),
            first_rows=pack_numbers(accounts.first_rows[first:last]),
        )


def _values_in_parts(view: AccountsView, begin: int) -> Iterator[tuple[int, int, list[bytes]]]:
    """Yield each range of accounts from `begin` on that fits in one message, and its packed values in the view."""
    for start in range(begin, len(view), _PARTS_PER_READ * PART_ROWS):
        values = view.values(range(start, min(start + _PARTS_PER_READ * PART_ROWS, len(view))))
        for first, last in spans(len(values[0])):
            yield start + first, start + last, [pack_numbers(column[first:last]) for column in values]


def _retained_holds_part(pieces: list[bytes], count: int) -> RetainedHoldsPart:
    """Return the message for `count` holds that are already encoded in `pieces`."""
    # This is the header of a msgpack array: a "fixarray" for fewer than 16 items, and otherwise an "array 16".
    array_head = bytes((0x90 | count,)) if count < 16 else b"\xdc" + count.to_bytes(2, "big")
    return RetainedHoldsPart(cast(list[LedgerRow], Raw(b"".join((array_head, *pieces)))))
