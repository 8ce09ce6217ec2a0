"""Loads a snapshot back into the ledger's tables. Only ledger.py calls this module.

Whatever can be derived is derived again rather than trusted: the id indexes, the account histories, the balances at
segment boundaries, and the queue of expiries. Everything else is checked for consistency.

The snapshot's format is in messages.py. Its rows (transfers, expiries and notes) come in *blocks* of a few thousand. A
*boundary* is the point at which a segment begins, and the *opening* balances are those at the oldest boundary. The
loader applies the rows to the opening balances, and the result must equal the current balances that the snapshot
records. A *retained* hold is an open hold whose block is only on disk.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, compress, pairwise, repeat
from operator import lt
from typing import Final, NamedTuple

from msgspec import structs

from raftpay.core.ledger.row import FIRST_VERSION, LedgerRow, RowBlock, RowColumns, joined_texts
from raftpay.core.ledger.sealed_history import BalanceColumns
from raftpay.core.ledger.slices import run_slices
from raftpay.core.ledger.snapshot.account_files import AccountLayout, Moment, follows_from_rows, load_group
from raftpay.core.ledger.snapshot.digest import HasherState
from raftpay.core.ledger.snapshot.hold_files import load_holds
from raftpay.core.ledger.snapshot.messages import (
    PART_ROWS,
    AccessPart,
    AccountDetailsPart,
    AccountsPart,
    BlockHead,
    FailedPart,
    FilesPart,
    FirstLimitsPart,
    FreezeReasonsPart,
    FreezesPart,
    LedgerHead,
    LedgerPart,
    MetadataPart,
    OpeningPart,
    RefusalsPart,
    ReplayedPart,
    RetainedHoldsPart,
    ReversedPart,
    RowsPart,
    RunsPart,
    SettingsPart,
    StatusesPart,
    Version4Part,
    read_ledger_snapshot,
    spans,
)
from raftpay.core.ledger.snapshot.window import SegmentBoundary, WindowSizes
from raftpay.core.ledger.snapshot.writer import FileLayout
from raftpay.core.ledger.table_files import TableFiles
from raftpay.core.ledger.tables.account_columns import (
    number_texts,
    pack_numbers,
    pack_texts,
    unpack_numbers,
    zeros,
)
from raftpay.core.ledger.tables.account_details import AccountDetails
from raftpay.core.ledger.tables.account_views import AccountsView
from raftpay.core.ledger.tables.accounts import Accounts, PackedAccounts
from raftpay.core.ledger.tables.holds import EXPIRED, HOLD_OPEN, NANOSECONDS, RetainedPart
from raftpay.core.ledger.tables.ledger_tables import LedgerTables, Version4Start
from raftpay.core.ledger.tables.totals import trial_balance
from raftpay.model.continuations import hold_id, is_continuation
from raftpay.model.flags import PENDING, REVERSAL
from raftpay.model.results import NO_REFUSAL

# This translation table maps the low byte of a row's flags to its PENDING bit.
_IS_HOLD: Final = bytes(byte & PENDING for byte in range(256))


class LoadedTables(NamedTuple):
    """The ledger state that was loaded from a snapshot. For a new ledger, `boundaries` is empty."""

    tables: LedgerTables
    # The running hashes of the state digest.
    fold: HasherState
    boundaries: list[SegmentBoundary]
    time: int
    # The snapshot's table files, on which the next snapshot builds.
    layout: FileLayout
    # The metadata of new accounts counts towards the size at which a segment ends. This has the account number up to
    # which it has been added up for the current segment, and the sum in bytes. Only a snapshot with table files stores
    # it, because adding it up again would read those files.
    measured: tuple[int, int] | None = None


def empty_tables(sizes: WindowSizes, files: TableFiles | None) -> LedgerTables:
    tables = LedgerTables(sizes.first_number)
    tables.accounts.details = AccountDetails(files, sizes.group_accounts)
    return tables


def load(chunks: Iterable[bytes], sizes: WindowSizes, files: TableFiles | None) -> LoadedTables:
    """Build the ledger's state from a snapshot. `sizes` must be the sizes that the snapshot was made with.

    Raises LedgerSnapshotVersionError for an unknown version, and ValueError if the snapshot is corrupt or inconsistent.
    Raises DamagedFileError if a table file is damaged or missing. The files with the accounts' details (their
    references and first metadata) are not read, because those stay on disk.
    """
    head, parts = read_ledger_snapshot(chunks)
    # The head does not store `group_accounts`, which may differ between nodes, so that field is not compared.
    found = structs.replace(WindowSizes(*head.sizes), group_accounts=sizes.group_accounts)
    if found != sizes:
        raise ValueError(f"the ledger snapshot was made with {found}, expected {sizes}")
    loader = _SnapshotLoader(head, empty_tables(sizes, files), files)
    for part in parts:
        loader.add(part)
    try:
        return loader.finish()
    except IndexError as error:
        raise ValueError("the ledger snapshot is corrupt: a link points to a row that is not in it") from error
    except OverflowError as error:
        raise ValueError("the ledger snapshot is corrupt: a balance exceeds what an account can hold") from error


class _SnapshotLoader:
    """Collects the parts of a snapshot into new tables, then rebuilds the indexes and checks for consistency."""

    def __init__(self, head: LedgerHead, tables: LedgerTables, files: TableFiles | None) -> None:
        self._head = head
        self._tables = tables
        self._files = files
        self._layout = FileLayout()
        self._measured: tuple[int, int] | None = None
        self._blocks: list[RowBlock] = []
        self._retained: list[RetainedPart] = []
        # A RunsPart carries some text columns of the RowsPart that follows it. They wait here for that RowsPart.
        self._later_texts: list[list[str]] = []
        # The number of open holds according to the Version4Part.
        self._open_count = 0
        # An AccountsPart waits here for the next message, which may be its AccountDetailsPart.
        self._accounts_part: AccountsPart | None = None
        # The accounts start with their opening balances, of which `_opening_count` have been read so far. The first
        # `_filed_count` accounts come from table files, and replaying the rows must lead to the hashes in `_replayed`
        # for them. For the other accounts, it must lead to the balances in `_final`.
        self._opening_count = self._filed_count = 0
        self._replayed: list[ReplayedPart] = []
        self._final: BalanceColumns = (array("q"), array("q"), array("q"), array("q"))

    def add(self, part: LedgerPart) -> None:
        tables = self._tables
        # An AccountsPart is held back until the next part has come, because that may be the details of its accounts.
        if self._accounts_part is not None:
            self._add_accounts(self._accounts_part, part if isinstance(part, AccountDetailsPart) else None)
        elif isinstance(part, AccountDetailsPart):
            raise ValueError("the ledger snapshot is corrupt: it has details of accounts that do not come before them")

        if isinstance(part, AccountsPart | AccountDetailsPart):
            self._accounts_part = part if isinstance(part, AccountsPart) else None
        elif isinstance(part, FilesPart):
            self._add_files(part)
        elif isinstance(part, ReplayedPart):
            self._replayed.append(part)
        elif isinstance(part, MetadataPart):
            tables.accounts.changed_metadata.update(part.pairs)
        elif isinstance(part, FreezeReasonsPart):
            tables.accounts.freeze_reasons.update(part.pairs)
        elif isinstance(part, FreezesPart):
            tables.accounts.freezes.update(part.pairs)
        elif isinstance(part, Version4Part):
            tables.v4_start = Version4Start(part.row, part.account)
            tables.transfers.notes = part.notes
            self._open_count = part.open_count
        elif isinstance(part, RunsPart):
            self._later_texts = [_expand_runs(unpack_numbers("i", counts), texts) for counts, texts in part.columns]
        elif isinstance(part, OpeningPart):
            self._set_opening(part)
        elif isinstance(part, StatusesPart):
            tables.holds.statuses.frombytes(part.statuses)
        elif isinstance(part, FirstLimitsPart):
            tables.accounts.first_limits.update(part.pairs)
        elif isinstance(part, ReversedPart):
            tables.transfers.reversed_amounts.update(part.pairs)
        elif isinstance(part, AccessPart):
            tables.access.update((entry.name, entry) for entry in part.entries)
        elif isinstance(part, SettingsPart):
            for key, value in part.pairs:
                tables.settings.put(key, value)
        elif isinstance(part, RetainedHoldsPart):
            if part.movements:
                self._retained.append(_retained_part(part.movements))
        elif isinstance(part, BlockHead):
            self._blocks.append(RowBlock(part.first, part.first_hold_number, part.first_failed))
        else:
            self._add_to_block(part)

    def _add_files(self, part: FilesPart) -> None:
        """Load the accounts and the retained holds from the table files that the snapshot names."""
        accounts = self._tables.accounts
        files = self._files
        if files is None:
            raise ValueError("the ledger snapshot names table files, and cannot be loaded without its data directory")
        if len(accounts) or self._retained or not self._head.boundaries:
            raise ValueError("the ledger snapshot is corrupt: its table files are not named at its start")
        accounts.details = AccountDetails(files, part.group_accounts)
        try:
            for group in part.groups:
                load_group(files, accounts, group, part.changes)
                # Reserve room only after a group has loaded, which shows that `group_accounts` is not corrupt. The
                # calls for later groups find that there is room already.
                accounts.rows.reserve(len(part.groups) * part.group_accounts)
            holds = [load_holds(files, file) for file in part.holds]
        except ValueError as error:
            raise ValueError(f"the ledger snapshot does not fit its table files: {error}") from error
        self._retained = [kept for _, parts in holds for kept in parts]
        # A *change file* has the accounts' values that changed between snapshots, and `changes` has those files by
        # serial number. The newest counts as *open*, and the next snapshot closes it (account_files.py has the rules).
        self._layout.accounts = AccountLayout(part.groups, part.changes, max(part.changes, default=0))
        self._layout.holds = [stored for stored, _ in holds]
        self._measured = part.measured
        self._filed_count = len(accounts)
        self._opening_count = min(len(accounts), self._head.boundaries[0].accounts)

    def _add_accounts(self, part: AccountsPart, details: AccountDetailsPart | None) -> None:
        count = len(part.ids)
        self._accounts_part = None
        _extend(self._final, part.balances, rows=count)
        try:
            _add_accounts(self._tables.accounts, part, details)
        except ValueError as error:
            raise ValueError(f"the ledger snapshot is corrupt: {error}") from error

    def _set_opening(self, part: OpeningPart) -> None:
        """Store the opening balances of the next accounts. Each balance takes 8 bytes."""
        first = self._opening_count
        opening = [array("q") for _ in self._final]
        _extend(opening, part.balances, rows=len(part.balances[0]) // 8 if part.balances else 0)
        self._opening_count += len(opening[0])
        if self._opening_count > len(self._tables.accounts):
            raise ValueError("the ledger snapshot is corrupt: it has opening balances of more accounts than it has")
        for column, cells in zip(self._tables.accounts.balance_columns(), opening, strict=True):
            column[first : self._opening_count] = cells

    def _add_to_block(self, part: RowsPart | FailedPart | RefusalsPart) -> None:
        """Append rows or refused ids to the newest block."""
        if not self._blocks:
            raise ValueError("the ledger snapshot is corrupt: rows come before the first block")
        block = self._blocks[-1]
        if not isinstance(part, RowsPart):
            block.failed.extend(part.ids)
            block.refusals.extend([NO_REFUSAL] * len(part.ids) if isinstance(part, FailedPart) else part.refusals)
            if len(block.failed) != len(block.refusals):
                raise ValueError("the ledger snapshot is corrupt: failed ids and their reasons differ in number")
            return
        version = self._head.version
        all_texts = [*part.texts, *self._later_texts]
        self._later_texts = []
        # A snapshot of version n + 1 has the row columns of command version n.
        columns = block.texts(version - 1)
        rows = len(part.texts[0]) if part.texts else 0
        if (found := list(map(len, all_texts))) != [rows] * len(columns):
            raise ValueError(f"columns of the ledger snapshot have {found} texts, expected {len(columns)} of {rows}")
        for column, texts in zip(columns, all_texts, strict=True):
            column.extend(texts)
        numbers = block.columns(version - 1)
        data = _widen_links(part.columns) if version == 2 else part.columns
        # A column that is newer than the first version is stored as b"" if all its values are 0.
        for place in range(len(block.columns(FIRST_VERSION)), min(len(numbers), len(data))):
            data[place] = data[place] or bytes(rows * numbers[place].itemsize)
        _extend(numbers, data, rows=rows)
        block.pad()

    def finish(self) -> LoadedTables:
        """Once all messages are added, rebuild the indexes, check that the tables agree, and return them."""
        head = self._head
        tables = self._tables
        tables.transfers.last_timestamp = head.last_timestamp
        tables.transfers.last_expiry_at = head.last_expiry_at
        tables.transfers.is_out_of_order = head.is_out_of_order
        tables.transfers.expiries = head.expiries
        tables.volume = int(head.volume)
        self._check_accounts()
        self._join_blocks()
        self._check_accounts_of_transfers()
        self._check_holds()
        self._index_transfers()
        if tables.uses_cards:
            self._index_continuations()
        self._count_empty_holds()
        self._count_reversed_refunds()
        self._check_boundaries()
        boundaries = self._replay()
        for line in run_slices(trial_balance(tables.accounts, tables.transfers)):
            if not line.is_balanced:
                raise ValueError(f"debits and credits in {line.currency} differ: {line}")
        return LoadedTables(tables, head.fold, boundaries, head.time, self._layout, self._measured)

    def _check_accounts(self) -> None:
        accounts = self._tables.accounts
        head = self._head
        if len(accounts) != head.accounts or self._accounts_part is not None:
            raise ValueError(f"the ledger snapshot has {len(accounts)} accounts, its head says {head.accounts}")
        if head.fold.folded > head.accounts:
            raise ValueError("the ledger snapshot is corrupt: its digest covers more accounts than it has")

    def _join_blocks(self) -> None:
        """Add the blocks of rows to the tables, check that they leave no gaps, and index their holds."""
        transfers = self._tables.transfers
        head = self._head
        for block in self._blocks:
            if block.is_plain:
                continue  # No row has a flag, so none is a hold.
            are_holds = _are_holds(block)
            block.hold_rows.extend(compress(range(block.first, block.end), are_holds))
            expected_hold_numbers = range(block.first_hold_number, block.first_hold_number + len(block.hold_rows))
            if list(compress(block.links, are_holds)) != list(expected_hold_numbers):
                raise ValueError(
                    f"a row of the ledger snapshot, from {block.first} on, has the hold number of another row"
                )
        for block, following in pairwise(self._blocks):
            expected_block = block.next_block()
            expected = (expected_block.first, expected_block.first_hold_number, expected_block.first_failed)
            if (following.first, following.first_hold_number, following.first_failed) != expected:
                raise ValueError(
                    f"a block of the ledger snapshot starts at row {following.first}, expected {expected_block.first}"
                )
        if not self._blocks:
            raise ValueError("the ledger snapshot has no block")
        transfers.begin_with(self._blocks, dropped_blocks=head.dropped_blocks)
        # `open` is the newest block. Slots count from `first_number`, which is 0 except in tests and simulations.
        hold_count = transfers.open.first_hold_number + len(transfers.open.hold_rows) - transfers.first_number
        holds = self._tables.holds
        if self._tables.v4_start is not None:
            # Since command version 4, a snapshot has no refunded amounts, and has statuses only for the holds in its
            # blocks. Recompute the amounts, and prepend the status 0 (HOLD_OPEN) for each retained hold.
            self._tables.evicts_outcomes = True
            transfers.reversed_amounts.begin_with(self._blocks)
            # `hold_numbers` lists the number of each retained hold, and then the number from which all are consecutive.
            holds.hold_numbers[:] = array(
                "q", chain(*(kept.cells.links for kept in self._retained), transfers.first_hold_numbers[:1])
            )
            holds.statuses[:0] = array("B", bytes(len(holds.hold_numbers) - 1))
        found = (len(transfers), transfers.failed_count, hold_count, holds.next_hold_number - transfers.first_number)
        expected_counts = (head.movements, head.failed, head.holds, head.holds)
        if found != expected_counts:
            raise ValueError(f"the tables of the ledger snapshot have {found} rows, its head says {expected_counts}")

    def _index_transfers(self) -> None:
        """Rebuild the index from ids to row numbers and the table of refused ids, and check that no id repeats."""
        tables = self._tables
        transfers = self._tables.transfers
        count = sum(map(len, self._retained))
        for part in self._retained:
            transfers.rows.update(zip(part.cells.ids[:], part.rows, strict=True))
        for block in self._blocks:
            count += transfers.rows.remember(block.ids, block.first)
            tables.failed_ids.update(zip(block.failed, block.refusals, strict=True))
        failed_count = transfers.failed_count - self._blocks[0].first_failed
        if len(transfers.rows) != count or len(tables.failed_ids) != failed_count:
            raise ValueError("the ledger snapshot has the same transfer id twice")

    def _index_continuations(self) -> None:
        """Rebuild the index from the id of each adjusted or partly captured hold to its newest row."""
        tables: list[tuple[Sequence[int], RowColumns]] = [(part.rows, part.cells) for part in self._retained]
        tables += [(range(block.first, block.end), block) for block in self._blocks if block.hold_rows]
        for rows, cells in tables:
            for place in compress(range(len(rows)), map(is_continuation, cells.flags)):
                self._tables.transfers.newest[hold_id(cells.ids[place])] = rows[place]

    def _cells_with_holds(self) -> list[RowColumns]:
        """Return the groups of rows that may contain a hold: the retained holds, and the blocks that have one."""
        retained = [kept.cells for kept in self._retained]
        return [*retained, *(block for block in self._blocks if block.hold_rows)]

    def _count_empty_holds(self) -> None:
        """Recount each account's open holds of amount 0."""
        holds = self._tables.holds
        for cells in self._cells_with_holds():
            if 0 in cells.amounts:
                rows = zip(cells.debits, cells.credits, cells.amounts, strict=True)
                for debit, credit, amount in compress(rows, holds.open_among(cells)):
                    if not amount:
                        holds.count_empty_hold(debit, credit, 1)

    def _count_reversed_refunds(self) -> None:
        """Recompute, for each transfer in memory, how much of its refunds was itself reversed.

        No row on disk is needed, because a reversal always comes after the transfer that it reverses.
        """
        transfers = self._tables.transfers
        reversals = set[int]()
        for block in self._blocks:
            for offset in block.offsets_with(REVERSAL):
                if block.links[offset] in reversals:
                    transfers.recount_reversed_refund(block.links[offset], block.amounts[offset])
                reversals.add(block.first + offset)

    def _check_accounts_of_transfers(self) -> None:
        size = len(self._tables.accounts)
        for cells in (*self._blocks, *(part.cells for part in self._retained)):
            for column in (cells.debits, cells.credits):
                if column and (min(column) < 0 or max(column) >= size):
                    raise ValueError("a transfer of the ledger snapshot names an account that is not in it")

    def _check_holds(self) -> None:
        """Check that the snapshot has exactly the open holds among its old rows, and rebuild the expiry queue."""
        holds = self._tables.holds
        transfers = self._tables.transfers
        # Check in small pieces, because one call over ten million statuses would hold the GIL for a tenth of a second.
        valid_statuses = bytes(range(EXPIRED + 1))
        parts = (holds.statuses[first:last].tobytes() for first, last in spans(len(holds.statuses)))
        # `translate` deletes the valid statuses, so any byte that remains is invalid.
        if any(part.translate(None, valid_statuses) for part in parts):
            raise ValueError("a pending transfer of the ledger snapshot has an unknown status")
        first = self._blocks[0]
        rows = array("q")
        hold_numbers = array("q")
        for kept in self._retained:
            rows += kept.rows
            hold_numbers += kept.cells.links
        # Before command version 4, a snapshot has the status of every hold, so the retained holds must be exactly the
        # open ones before the first block. Since then (`evicts_outcomes`) it lacks those statuses, so only the order of
        # the hold numbers and the number of open holds can be checked.
        if self._tables.evicts_outcomes:
            is_ascending = all(map(lt, holds.hold_numbers, holds.hold_numbers[1:], strict=False))
            is_complete = is_ascending and holds.statuses.count(HOLD_OPEN) == self._open_count
        else:
            is_complete = hold_numbers == array("q", holds.open_hold_numbers(first.first_hold_number))
        are_holds = (all(_are_holds(kept.cells)) for kept in self._retained)
        are_in_order = (row < following for row, following in pairwise(chain(rows, [first.first])))
        if not (is_complete and all(are_holds) and all(are_in_order)):
            raise ValueError("the pending transfers kept in the ledger snapshot are not those that are open")
        for kept in self._retained:
            transfers.retained.add(kept)
        holds.requeue(self._expiries())

    def _expiries(self) -> Iterator[tuple[int, int]]:
        """Yield the number and the deadline of each open hold that has a timeout."""
        for cells in self._cells_with_holds():
            rows = zip(cells.links, cells.timestamps, cells.timeouts, cells.deadlines, strict=True)
            for hold_number, timestamp, timeout_s, expires_at in compress(rows, self._tables.holds.open_among(cells)):
                if timeout_s:
                    yield hold_number, expires_at or timestamp + timeout_s * NANOSECONDS

    def _check_boundaries(self) -> None:
        """Check that the boundaries are consecutive and start blocks, and that the opening balances are complete."""
        head = self._head
        for number, boundary in enumerate(head.boundaries, start=head.boundaries[0].number if head.boundaries else 0):
            place = boundary.block - head.dropped_blocks
            block = self._blocks[place] if 0 <= place < len(self._blocks) else None
            if (
                block is None
                or (boundary.number, boundary.row, boundary.failed) != (number, block.first, block.first_failed)
                or boundary.accounts > head.accounts
            ):
                raise ValueError(
                    f"a segment boundary of the ledger snapshot, at row {boundary.row}, is not at the start of a block"
                )
        if not head.boundaries or self._opening_count != head.boundaries[0].accounts:
            raise ValueError("the opening balances of the ledger snapshot are not those of its first segment")

    def _replay(self) -> list[SegmentBoundary]:
        """Apply all rows to the opening balances, and check that the result equals the balances in the snapshot.

        This also rebuilds each account's list of rows. Returns the segment boundaries with their balances.
        """
        head = self._head
        accounts = self._tables.accounts
        self._tables.transfers.base = head.boundaries[0].row
        self._tables.transfers.base_segment = head.boundaries[0].number
        boundaries: list[SegmentBoundary] = []
        # The boundaries that have not been reached yet, the next one last.
        unreached = head.boundaries[::-1]
        for number, block in enumerate(self._blocks, start=head.dropped_blocks):
            if unreached and unreached[-1].block == number:
                stored = unreached.pop()
                balances = accounts.view(stored.accounts)
                boundaries.append(
                    SegmentBoundary(
                        stored.number, stored.block, stored.row, stored.failed, stored.accounts, stored.time, balances
                    )
                )
            # Blocks before the first boundary are not replayed, because the opening balances already include them.
            if boundaries:
                self._tables.replay(block)
        now = accounts.view()
        group_size = accounts.details.group_accounts
        groups = self._layout.accounts.groups
        # Remember the accounts' state at this snapshot, so that the next one can find out what has changed since.
        self._layout.accounts = replace(self._layout.accounts, moment=Moment.of(boundaries[0].balances, now))
        if not self._are_balances_as_stored(now, group_size, len(groups)):
            raise ValueError("the ledger snapshot is corrupt: the account balances do not follow from the transfers")
        return boundaries

    def _are_balances_as_stored(self, now: AccountsView, group_size: int, group_count: int) -> bool:
        """Return whether the replayed balances match the snapshot's: for each group in files, and for the rest."""
        if [part.group for part in self._replayed] != list(range(group_count)):
            return False
        if not all(follows_from_rows(now, group_size, part) for part in self._replayed):
            return False
        columns = self._tables.accounts.balance_columns()
        return all(map(_ends_with, columns, repeat(self._filed_count), self._final))


def _are_holds(cells: RowColumns) -> bytes:
    """Return one byte for each row, which is nonzero if the row is a hold."""
    # Flags take two bytes, little-endian, and PENDING is in the low byte.
    return pack_numbers(cells.flags)[::2].translate(_IS_HOLD)


def _retained_part(holds: Sequence[LedgerRow]) -> RetainedPart:
    cells = RowColumns()
    try:
        cells.extend(holds)
        return RetainedPart(array("q", [hold.row for hold in holds]), cells)
    except OverflowError as error:
        raise ValueError("the ledger snapshot is corrupt: a number of a pending transfer is too large") from error


def _ends_with(column: array[int], start: int, rest: array[int]) -> bool:
    """Return whether `column[start:]` equals `rest`. It compares small pieces, so that none holds the GIL for long."""
    pieces = spans(max(len(column) - start, len(rest)))
    return all(column[start + first : start + last] == rest[first:last] for first, last in pieces)


def _add_accounts(accounts: Accounts, part: AccountsPart, details: AccountDetailsPart | None) -> None:
    """Append the accounts of a message, with balances of 0. Raises ValueError if its columns do not fit together."""
    count = len(part.ids)
    details = details or AccountDetailsPart([""] * count, [""] * count, bytes(8 * count))
    (currencies, of_currencies) = number_texts(part.currencies)
    (callers, of_callers) = number_texts(details.callers)
    packed = PackedAccounts(
        ids=pack_texts(joined_texts([part.ids])),
        currencies=(currencies, pack_numbers(of_currencies)),
        callers=(callers, pack_numbers(of_callers)),
        codes=part.codes,
        flags=part.flags,
        created_at=part.created_at,
        first_rows=details.first_rows,
    )
    values = [*[zeros("q", count)] * 4, unpack_numbers("q", part.limits), unpack_numbers("B", part.guards)]
    accounts.extend_packed(packed, values)
    accounts.details.extend(joined_texts([part.references]), joined_texts([details.first_metadata]))
    if len(accounts.details) != len(accounts):
        raise ValueError(f"found {count} accounts with {len(part.references)} references")


def _expand_runs(counts: array[int], texts: list[str]) -> list[str]:
    """Decode a run-length encoded column: repeat each text as often as its count says."""
    if len(counts) != len(texts) or min(counts, default=1) < 1 or sum(counts) > PART_ROWS:
        raise ValueError("the ledger snapshot is corrupt: a column has runs of impossible lengths")
    return list(chain.from_iterable(map(repeat, texts, counts, strict=False)))


def _widen_links(columns: list[bytes]) -> list[bytes]:
    """Convert the columns of a version 2 snapshot, widening its links from 32 to 64 bits."""
    *others, links, target_amounts, timeouts = columns
    return [*others, pack_numbers(array("q", unpack_numbers("i", links))), target_amounts, timeouts]


def _extend(columns: Sequence[array[int]], data: Sequence[bytes], *, rows: int) -> None:
    """Append the encoded numbers in `data` to each column. Raises ValueError unless each has exactly `rows` values."""
    if len(columns) != len(data):
        raise ValueError(f"a table of the ledger snapshot has {len(data)} columns, expected {len(columns)}")
    for column, cells in zip(columns, data, strict=True):
        if len(cells) != rows * column.itemsize:
            raise ValueError(
                f"a column of the ledger snapshot has {len(cells)} bytes, expected {rows} of {column.itemsize}"
            )
        column.extend(unpack_numbers(column.typecode, cells))
