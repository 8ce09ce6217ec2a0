"""The `Ledger` class, the entry point of this package. `apply` is the only way to change a ledger, and the other
methods query it. replica/state_machine.py calls them.

The business rules are in rules/. This module dispatches requests to them and manages time: each command carries its
time, each item in it takes the next nanosecond, and every command first expires the holds that are due.

Old rows can leave memory: `segments` returns complete segments, the history package writes them to disk, and
`drop_before` frees them. No result depends on which rows are still in memory. The rules never read the disk, so
`prepare` first fetches the old rows that a command refers to.

A *row* is a stored transfer, expiry or note (row.py). A command is either a decoded `Command`, or a `TransferCommand`,
which stays encoded (items.py). A method that returns `Slices` is a generator, whose caller can do other work at each
yield (slices.py).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftpay.core.ledger.apply.commands import CommandApplier
from raftpay.core.ledger.apply.named_ids import IdLister
from raftpay.core.ledger.apply.readers import AccountReader
from raftpay.core.ledger.command_codec import account_items
from raftpay.core.ledger.items import DecodedCommand, TransferCommand
from raftpay.core.ledger.query.changes import ChangeFeed
from raftpay.core.ledger.query.history import EmptySealedHistory, NamedIds, RowHistory, transfers_in
from raftpay.core.ledger.query.queries import Queries
from raftpay.core.ledger.rules.accounts import AccountOpener, accounts_read_by
from raftpay.core.ledger.rules.admin_actions import (
    apply_audit_event,
    note_freezes_and_limits,
    operate,
    update_account,
    withhold_later_rights,
)
from raftpay.core.ledger.rules.batches import BatchApplier
from raftpay.core.ledger.rules.freezes import original_of
from raftpay.core.ledger.rules.replays import replay
from raftpay.core.ledger.rules.transfers import TransferCreator
from raftpay.core.ledger.sealed_history import SealedHistory
from raftpay.core.ledger.slices import Slices, run_slices
from raftpay.core.ledger.snapshot.digest import HasherState, StateHasher
from raftpay.core.ledger.snapshot.loader import LoadedTables, empty_tables, load
from raftpay.core.ledger.snapshot.window import RowWindow, Segment, SegmentBoundary, WindowSizes
from raftpay.core.ledger.snapshot.writer import FileLayout, LedgerSnapshot
from raftpay.core.ledger.table_files import TableFiles
from raftpay.core.ledger.tables.ledger_tables import LedgerTables, Version4Start
from raftpay.model.records import (
    AccountQuery,
    AccountRecord,
    AccountsQuery,
    BalanceRecord,
    CurrencyTotals,
    HoldsQuery,
    Page,
    Results,
    TransactionRecord,
    TransferQuery,
    TransferRecord,
)
from raftpay.model.results import OperatorResult
from raftpay.model.types import (
    CALLERS_VERSION,
    COMMAND_VERSION,
    COMMAND_VERSION_MIN,
    LEGS_MAX,
    SETTINGS_VERSION,
    TABLE_FILES_VERSION,
    TIME_MAX,
    Access,
    AuditEvent,
    ChangeFreeze,
    Command,
    CreateAccounts,
    CreateTransactions,
    CreateTransfers,
    Operate,
    RepeatTransactions,
    RepeatTransfers,
    ReplaySteps,
    Request,
    SenderReplay,
    SetSetting,
    UpdateAccount,
)

# Every real cluster uses these default block and segment sizes. Tests may pass smaller ones.
_SIZES: Final = WindowSizes()
# `first_due` calls the `on_progress` listeners each time that it has examined this many deadlines.
_DEADLINES_PER_PROGRESS: Final = 8192
# `cache_rows` takes no further command once it has this many ids, and yields after every _COMMANDS_PER_SLICE commands.
_CACHED_IDS_MAX: Final = 16_384
_COMMANDS_PER_SLICE: Final = 128


class Ledger:
    """The replicated ledger. The same commands in the same order give the same results on every node.

    time: the time of the last applied item, in nanoseconds since the epoch, or 0 at first. A new command must be
    later.
    queries: offers the same queries as the methods below, but the slow ones as generators. The caller can do other work
    at each yield.
    on_progress: listeners that are called periodically during a long command. They must not use the ledger.
    """

    def __init__(
        self, sealed: SealedHistory | None = None, *, sizes: WindowSizes = _SIZES, files: TableFiles | None = None
    ) -> None:
        """Create an empty ledger.

        `sealed` reads old rows from disk. Without it, all rows stay in memory. `sizes` must be the same on all nodes.
        `files` stores table files, in which snapshots keep data that rarely changes. Without it, all of each account
        stays in memory, and each snapshot has the whole ledger.
        """
        self._sealed: SealedHistory = EmptySealedHistory() if sealed is None else sealed
        self._sizes = sizes
        self._files = files
        self.on_progress: list[Callable[[], None]] = []
        self._adopt(LoadedTables(empty_tables(sizes, files), HasherState(), [], time=0, layout=FileLayout()))

    def _adopt(self, state: LoadedTables) -> None:
        """Make `state` the ledger's state, and create anew all the helpers that refer to its tables."""
        self.time = state.time
        self._tables = state.tables
        self._layout = state.layout
        # Snapshots use table files only once a command or a snapshot has shown that the cluster's format allows them.
        self._may_use_files = bool(state.layout)
        self._account_reader = AccountReader(self._tables)
        self._accounts = BatchApplier(AccountOpener(self._tables), self._account_reader)
        self._transfers = TransferCreator(self._tables)
        self._applier = CommandApplier(self._tables, self._transfers)
        self._id_lister = IdLister(self._tables)
        self._digest = StateHasher(self._tables, state.fold)
        # The window decides where blocks and segments of rows end, and frees old rows.
        self._window = RowWindow(self._tables, self._digest, self._sizes, state.boundaries)
        # The metadata of new accounts counts towards a segment's size. A snapshot with table files has the sum so far,
        # so that the window need not read those files to add it up again.
        self._window.measured = state.measured or self._window.measured
        # The history reads rows, whether they are in memory or on disk.
        self._history = RowHistory(self._tables, self._sealed)
        self.queries = Queries(self._tables, self._history)
        self.changes = ChangeFeed(self._tables, self._history, self.queries)
        # Remembers which command was last passed to `prepare`, so that `apply` does not prefetch its rows again.
        self._prepared: Command | TransferCommand | None = None

    def prepare(self, command: Command | TransferCommand) -> Slices[None]:
        """Prefetch what the next command refers to on disk, so that applying it never waits for the disk.

        No command may be applied while this generator is suspended.
        """
        if self._window.has_dropped:
            yield from self._history.prefetch(self._id_lister.ids_named_by(command))
        accounts = self._tables.accounts
        if accounts.details.has_files and isinstance(command, Command):
            yield from accounts.details.prefetch(accounts_read_by(command, accounts))
        self._prepared = command

    @property
    def has_deferred_hashing(self) -> bool:
        """Return whether a full block of rows has yet to be added to the ledger's digest."""
        return self._digest.deferred is not None

    def finish_hashing(self) -> None:
        """Add any deferred block to the digest now, rather than on demand. This changes no result."""
        self._digest.history()

    # The dry run happens before a request is logged, so other commands can be applied in between. One of them may end
    # an old hold that the request captures. The hold was in memory because it was open, and must then be read from
    # disk. server/writes/history_gate.py therefore checks such targets again just before it lets the request be logged.
    def dry_run_reads(self, command: Command) -> Slices[None]:
        """Do a dry run of the reads that `prepare` would make now, and discard the rows. This changes nothing.

        A leader that lacks part of the history learns from this whether it could apply the command's requests. They
        need no further rows in a later command, as long as `is_target_in_memory` stays true for each id in
        `targets_in_memory`.
        """
        yield from self._history.old_rows(self._id_lister.ids_named_by(command))

    def cache_rows(self, commands: Iterable[Command | TransferCommand]) -> Slices[None]:
        """Warm the caches for upcoming commands: read the old rows that they refer to in one go, and discard them.

        Only the first commands are covered, up to about _CACHED_IDS_MAX ids. This does not change the ledger.
        """
        ids, target_ids = list[str](), list[str]()
        for count, command in enumerate(commands, start=1):
            named = self._id_lister.ids_named_by(command)
            ids += named.ids[:]  # `[:]` makes a list of that column.
            target_ids += named.target_ids
            if len(ids) >= _CACHED_IDS_MAX:
                break
            if count % _COMMANDS_PER_SLICE == 0:
                yield
        if ids:
            yield from self._history.old_rows(NamedIds(ids, target_ids))  # Nothing is read for reversals.

    def targets_in_memory(self, command: Command) -> list[str]:
        """Return each `target_id` of the command's transfers for which `is_target_in_memory` is true now."""
        targets = (item.target_id for item in transfers_in(command.requests))
        return [id_ for id_ in targets if id_ and self.is_target_in_memory(id_)]

    def is_target_in_memory(self, target_id: str) -> bool:
        """Return whether this transfer can be posted, voided, adjusted or reversed without reading it from disk."""
        return self._id_lister.is_target_in_memory(target_id)

    def count_sealed(self, command: Command | TransferCommand) -> Slices[int]:
        """Return about how many rows `prepare` would read from disk now, at most."""
        named = self._id_lister.ids_named_by(command)
        # Reversing a transaction reads all its legs, whose number is not known yet.
        return len((yield from self._history.sealed_among(named.ids))) + LEGS_MAX * len(named.reversed_ids)

    def read_ahead(self, command: Command | TransferCommand) -> Slices[None]:
        """Read the rows that `prepare` would read now, and keep them in memory until `forget_read_ahead`."""
        return self._history.keep_rows(self._id_lister.ids_named_by(command))

    def forget_read_ahead(self) -> None:
        self._history.forget_kept_rows()

    def apply(self, command: Command | TransferCommand, *, version: int = COMMAND_VERSION) -> list[Results]:
        """Execute the command and return one Results for each request, in order. Calls `prepare` if the caller has not.

        `command` is what `read_command` returns. `version` is the command's version, which selects the rules.

        Raises AssertionError if the command's time is not after the ledger's. Only a bug in raftpay can cause that, and
        the node must stop.
        """
        is_decoded = isinstance(command, Command)
        item_count = sum(map(_item_count, command.requests)) if isinstance(command, Command) else len(command)
        assert self.time < command.time <= TIME_MAX - item_count, f"{command.time} must be after {self.time}"
        if self._prepared is not command:
            run_slices(self.prepare(command))
        self._prepared = None
        self._transfers.version = version
        self._may_use_files |= version >= TABLE_FILES_VERSION
        tables = self._tables
        tables.on_progress = self.on_progress
        if item_count > LEGS_MAX:
            tables.report_progress()  # Decoding so large a command may have taken long.
        if version >= CALLERS_VERSION and tables.v4_start is None:
            # This is the first command of version 4 or later, so convert the older state once. That has no caller: "".
            tables.begin_request("")
            tables.v4_start = Version4Start(len(tables.transfers), len(tables.accounts))
            note_freezes_and_limits(tables, command.time)
            if version > CALLERS_VERSION:
                # Version 4 gave new rights to payers that are limited to an account prefix. A ledger that skips that
                # version withholds them, so that an upgrade widens nobody's rights.
                withhold_later_rights(tables)
        # Expire the holds that are due, before any request is applied.
        tables.release_due(command.time)
        open_block_ids = tables.transfers.open.ids
        rows_before = len(open_block_ids)
        results = self._apply_requests(command)
        self.time = max(command.time, command.time + item_count - 1)
        tables.holds.tidy()  # This removes ended holds from the queue of deadlines, if there are many.
        if max(item_count, len(open_block_ids) - rows_before) > LEGS_MAX:
            tables.report_progress()
        if is_decoded:
            # Only a decoded command can open accounts or change their metadata.
            self._digest.fold_accounts()
            tables.accounts.details.forget_prefetched()
        # `entered` sets how many old rows are freed now. It counts new rows too, as an expiry adds one but is no item.
        self._window.advance(self.time, entered=max(item_count, len(open_block_ids) - rows_before), version=version)
        return results

    def _apply_requests(self, command: Command | TransferCommand) -> list[Results]:
        if not isinstance(command, Command):
            return self._applier.apply(command)
        results: list[Results] = []
        time = command.time
        for request in command.requests:
            results.append(self._apply_request(request, time))
            time += len(results[-1].results)
        return results

    def _apply_request(self, request: Request, time: int) -> Results:
        self._tables.begin_request(request.by)
        return _RULES[type(request)].apply(self, request, time)

    def _open_accounts(self, request: CreateAccounts, time: int) -> Results:
        self._account_reader.begin(account_items(request))
        results = self._accounts.create_all(0, len(request.items), time)
        self._account_reader.end()
        return Results(time, results)

    def _operate(self, request: Operate, time: int) -> Results:
        return Results(time, [int(operate(self._tables, request, time, self._transfers.version))])

    def _act(self, request: AuditEvent, time: int) -> Results:
        """Apply an admin action. The retry of a freeze or an unfreeze gets the time of the original."""
        result = apply_audit_event(self._tables, request, time, self._transfers.version)
        if isinstance(request.change, ChangeFreeze) and result is OperatorResult.EXISTS:
            original = original_of(self._tables, request.change)
            assert original is not None, "its id exists"
            time = original.time
        return Results(time, [int(result)])

    def _create(self, request: CreateTransfers | CreateTransactions, time: int) -> Results:
        return self._applier.apply(DecodedCommand(request, time))[0]

    def _repeat(self, request: RepeatTransfers | RepeatTransactions, time: int) -> Results:
        """Apply a request that is sent again after a data loss. If it is refused, its ids stay free."""
        self._tables.spends_ids = False
        results = self._create(request, time)
        self._tables.spends_ids = True
        return results

    def snapshot(self) -> LedgerSnapshot:
        """Capture the whole current state, so that it can be serialised while the ledger keeps applying commands."""
        files = self._files if self._may_use_files else None
        return LedgerSnapshot(
            self._tables, self._digest.state, self._window, time=self.time, files=files, layout=self._layout
        )

    def has_accounts_to_store(self) -> bool:
        """Return whether a snapshot would move a full group of accounts into table files."""
        accounts = self._tables.accounts
        has_unstored_group = len(accounts) // accounts.details.group_accounts > len(self._layout.accounts.groups)
        return has_unstored_group and self._may_use_files and self._files is not None

    def load(self, chunks: Iterable[bytes]) -> Callable[[], object]:
        """Build a new state from a snapshot, and return a function that switches the ledger to that state.

        Building changes nothing, so it may run in another thread while the ledger keeps applying commands. Call the
        returned function between two commands. That function returns the old state, so that the caller can free it in
        another thread; freeing a million accounts is slow.

        Raises LedgerSnapshotVersionError for an unknown version. Raises ValueError if the bytes are not a valid
        snapshot, or if the snapshot needs segments of history that this node lacks. Raises DamagedFileError for a
        damaged or missing table file.
        """
        state = load(chunks, self._sizes, self._files)
        needed = state.boundaries[0].number  # The snapshot has no rows of the segments before this one.
        if needed > self._sealed.segments:
            raise ValueError(
                f"the ledger snapshot needs the first {needed} segments of history, but only {self._sealed.segments} "
                "are sealed here; fetch the missing ones from a peer first"
            )

        def switch_over() -> object:
            old_state = (self._tables, self._window.boundaries, self.queries)
            self._adopt(state)
            return old_state

        return switch_over

    def segments(self) -> list[Segment]:
        """Return the complete segments of history that are still in memory, oldest first."""
        return self._window.segments()

    @property
    def unsealed_rows(self) -> int:
        """Return how many rows and refused ids are in memory, without the block of rows that is being filled."""
        open_block = self._tables.transfers.open
        oldest_boundary = self._window.boundaries[0]
        return open_block.first - oldest_boundary.row + open_block.first_failed - oldest_boundary.failed

    @property
    def segments_in_memory(self) -> float:
        """Return the size of the history in memory, in segments."""
        return max(self.unsealed_rows / self._sizes.segment_entries, len(self._window.boundaries) - 1)

    @property
    def unsealed_metadata_bytes(self) -> int:
        """Return the size in bytes of the metadata in the full blocks of transfer rows that are still in memory."""
        transfers = self._tables.transfers
        return sum(block.metadata_bytes for block in transfers.blocks[:-1] if block.first >= transfers.base)

    def count_open_metadata_bytes(self) -> int:
        """Return the size in bytes of the metadata in the block of rows that is being filled."""
        return self._tables.transfers.open.count_metadata_bytes()

    def open_segment(self) -> Segment:
        """Return the incomplete newest segment of history. No command may be applied while the result is in use."""
        return self._window.open_segment(self.time)

    @property
    def boundaries(self) -> Sequence[SegmentBoundary]:
        """Return the boundaries of the history segments in memory: the start of the oldest, then the end of each."""
        return self._window.boundaries

    @property
    def tables(self) -> LedgerTables:
        """Return the tables, for code that only reads them. Do not keep them: a snapshot replaces them."""
        return self._tables

    @property
    def account_ids(self) -> Sequence[str]:
        """Return the ids of all accounts, indexed by account number."""
        return self._tables.accounts.ids

    def drop_before(self, number: int) -> None:
        """Allow the rows of all segments before `number` to leave memory. Those segments must already be on disk."""
        assert number <= self._sealed.segments, f"segment {number - 1} is not sealed"
        self._window.drop_before(number)

    @property
    def next_expiry(self) -> int | None:
        """Return the time at which the next open hold expires, or None if no open hold has a timeout.

        Only a command can expire a hold, so an idle leader logs an empty command at that time.
        """
        earliest = self._tables.holds.deadlines.first()  # A pair: the deadline, and the hold's number.
        return None if earliest is None else earliest[0]

    def due(self, time: int) -> list[str]:
        """Return the ids of all open holds whose deadline has passed at `time`, earliest deadline first."""
        return self.first_due(time, self.open_hold_count)[1]

    def first_due(self, time: int, limit: int) -> tuple[int, list[str]]:
        """Return how many open holds are overdue at `time`, and the ids of the `limit` with the earliest deadlines.

        There can be very many holds, so this calls the `on_progress` listeners as it goes.
        """
        deadlines = self._tables.holds.deadlines
        count = 0
        candidates = list[tuple[int, int]]()  # Each is a deadline and a hold's number.
        for start in range(0, len(deadlines), _DEADLINES_PER_PROGRESS):
            part = deadlines.due(time, start, start + _DEADLINES_PER_PROGRESS)
            count += len(part)
            candidates += part[:limit]
            for listener in self.on_progress:
                listener()
        return count, [self._tables.transfers.open_hold(number).id for _, number in sorted(candidates)[:limit]]

    @property
    def access(self) -> Mapping[str, Access]:
        """Return the access list by caller name, including callers whose access has been revoked."""
        return self._tables.access

    @property
    def settings(self) -> Mapping[str, bytes]:
        return self._tables.settings.values

    @property
    def version_min(self) -> int:
        """Return the oldest version that new commands may have.

        A ledger cannot go back to older versions once it has applied a command of version 4 or stored a setting,
        nor once its snapshots have table files.
        """
        # `required_version` is above 0 once the ledger has stored something that older rules would misread.
        if self._layout or self._tables.accounts.details.has_files:
            return max(TABLE_FILES_VERSION, self._tables.required_version)
        if self.settings:
            return max(SETTINGS_VERSION, self._tables.required_version)
        return COMMAND_VERSION_MIN if self._tables.v4_start is None else CALLERS_VERSION

    @property
    def account_count(self) -> int:
        return len(self._tables.accounts)

    @property
    def transfer_count(self) -> int:
        """Return how many transfers the ledger has ever stored: its rows, without the expiries and the notes."""
        transfers = self._tables.transfers
        return len(transfers) - transfers.first_number - transfers.expiries - transfers.notes

    @property
    def open_hold_count(self) -> int:
        return self._tables.holds.open_count

    def lookup_accounts(self, ids: Sequence[str]) -> list[AccountRecord | None]:
        """Return the current state of each account, or None for an unknown id."""
        return self.queries.lookup_accounts(ids, run_slices(self.queries.account_details(ids)))

    def lookup_transfers(self, ids: Sequence[str]) -> list[TransferRecord | None]:
        """Return the transfer with each id, or None if no such transfer was created."""
        return run_slices(self.queries.lookup_transfers(ids))

    def lookup_transactions(self, ids: Sequence[str]) -> list[TransactionRecord | None]:
        """Return the transaction with each id, or None if no such transaction took effect."""
        return run_slices(self.queries.lookup_transactions(ids))

    def account_transfers(self, query: AccountQuery) -> Page[TransferRecord]:
        """Return a page of one account's transfers. Raises ValueError for an invalid limit, direction or cursor."""
        return run_slices(self.queries.account_transfers(query))

    def account_balances(self, query: AccountQuery) -> Page[BalanceRecord]:
        """Return a page of an account's balances after each of its transfers. Raises ValueError for a bad query."""
        return run_slices(self.queries.account_balances(query))

    def balance_at(self, account_id: str, time: int) -> BalanceRecord | None:
        """Return the balances that the account had at `time`, or None if the account did not exist then."""
        return run_slices(self.queries.balance_at(account_id, time))

    def query_transfers(self, query: TransferQuery) -> Page[TransferRecord]:
        """Return a page of the transfers that match the query. Raises ValueError for an invalid limit or cursor."""
        return run_slices(self.queries.query_transfers(query))

    def open_holds(self, query: HoldsQuery) -> Page[TransferRecord]:
        """Return a page of the holds that are still open. Raises ValueError for an invalid limit or cursor."""
        return run_slices(self.queries.open_holds(query))

    def list_accounts(self, query: AccountsQuery) -> Page[AccountRecord]:
        """Return a page of accounts, oldest first. Raises ValueError for an invalid limit, status or cursor."""
        return run_slices(self.queries.list_accounts(query))

    def trial_balance(self) -> list[CurrencyTotals]:
        """Return the total debits and credits of all accounts in each currency, sorted by currency."""
        return run_slices(self.queries.trial_balance())

    # `recount` is only a second name for the same method.
    recount = trial_balance

    def sample(self) -> int:
        """Return a digest of part of the state, which nodes compare to detect that they have diverged.

        The covered part rotates with each second of ledger time. The call takes a millisecond for a ledger of any size.
        """
        return self._digest.sample(self.time // 10**9)

    @property
    def sample_turns(self) -> int:
        """Return how many seconds of ledger time the rotating digest `sample` needs to cover the whole state."""
        return self._digest.turns

    def state_digest(self) -> str:
        """Return a hex hash of the whole state. It is equal on all nodes that have applied the same commands."""
        return run_slices(self._digest.hexdigest())

    def state_digest_in_slices(self) -> Slices[str]:
        """Compute `state_digest` for the state at this generator's start, yielding often."""
        return self._digest.hexdigest()


class _Rule(NamedTuple):
    """Says how the ledger applies one type of request."""

    # Takes the ledger, the request, and the time of the request's first item.
    apply: Callable[[Ledger, Any, int], Results]
    # Returns the number of items in a request. Each item advances the ledger's time by one nanosecond.
    item_count: Callable[[Any], int]


def _single_item_rule(change: Callable[[LedgerTables, Any, int], int]) -> _Rule:
    """Return the rule for a request that is one item. `change(tables, request, time)` returns its result number."""
    return _Rule(lambda ledger, request, time: Results(time, [int(change(ledger._tables, request, time))]), lambda _: 1)


# `_batch(apply)` returns the rule for a request that has a list of `items`.
_batch: Final = partial(_Rule, item_count=lambda batch: len(batch.items))
_REPLAY: Final = _Rule(
    lambda ledger, request, time: Results(time, replay(ledger._tables, request, time, ledger._transfers.version)),
    lambda request: request.weight,
)
_RULES: Final[dict[type, _Rule]] = {
    CreateAccounts: _batch(Ledger._open_accounts),
    CreateTransfers: _batch(Ledger._create),
    CreateTransactions: _batch(Ledger._create),
    RepeatTransfers: _batch(Ledger._repeat),
    RepeatTransactions: _batch(Ledger._repeat),
    Operate: _Rule(Ledger._operate, lambda _: 1),
    AuditEvent: _Rule(Ledger._act, lambda _: 1),
    UpdateAccount: _single_item_rule(update_account),
    SetSetting: _single_item_rule(lambda tables, change, _: tables.settings.change(change)),
    ReplaySteps: _REPLAY,
    SenderReplay: _REPLAY,
}


def time_after(command: Command | TransferCommand) -> int:
    """Return the time that a ledger has once it has applied this command, which is the time of its last item."""
    count = sum(map(_item_count, command.requests)) if isinstance(command, Command) else len(command)
    return command.time + max(0, count - 1)


def _item_count(request: Request) -> int:
    return _RULES[type(request)].item_count(request)
