"""The rules for opening an account. The checks run in the order of CreateAccountResult.

`event` is an account as the request describes it. batches.py calls this module for each account, after its own checks
of linked chains (accounts that are opened together or not at all) and of imports (accounts with their own timestamps).
native/rules/openings.pxi opens the accounts that pass all checks in compiled code.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import msgpack

from raftpay import native
from raftpay.ledger.command_codec import EncodedAccounts
from raftpay.ledger.fields import (
    encode_metadata,
    is_amount,
    is_code,
    is_currency,
    is_id,
    is_reference,
    is_valid_metadata,
)
from raftpay.ledger.flags import LIMITS_CREDITS, LIMITS_DEBITS, LINKED, OPENED_IMPORTED
from raftpay.ledger.results import CreateAccountResult, Result
from raftpay.ledger.rules.batches import Savepoint, chain_end, create_batch, create_events
from raftpay.ledger.tables.accounts import Accounts
from raftpay.ledger.tables.ledger_tables import LedgerTables
from raftpay.ledger.types import Account, AccountFlag, Command, CreateAccounts, ReplaySteps, UpdateAccount

_KNOWN_FLAGS: Final = sum(AccountFlag)


class AccountOpener:
    """Validates and opens accounts. It implements the EventCreator protocol of batches.py."""

    imported_flag: Final = OPENED_IMPORTED

    def __init__(self, tables: LedgerTables) -> None:
        self._tables = tables
        # How many accounts the compiled code has opened by itself.
        self.compiled_count = 0

    def create(self, event: Account, time: int) -> CreateAccountResult:
        """Open the account, or return the reason for refusing it. `time` is the event's time in nanoseconds."""
        self._tables.count_work()
        refusal = self._refusal(event)
        if refusal is not None:
            return refusal
        created_at = event.timestamp if event.flags & OPENED_IMPORTED else time
        self._tables.open_account(event, created_at)
        return CreateAccountResult.CREATED

    def _refusal(self, event: Account) -> CreateAccountResult | None:
        flags = event.flags
        if flags & ~_KNOWN_FLAGS:
            return CreateAccountResult.RESERVED_FLAG
        if not is_id(event.id):
            return CreateAccountResult.ID_INVALID
        retry_result = self.compare_with_existing(event)
        if retry_result is not None:
            return retry_result
        if flags & LIMITS_DEBITS and flags & LIMITS_CREDITS:
            return CreateAccountResult.FLAGS_ARE_MUTUALLY_EXCLUSIVE
        if not is_currency(event.currency):
            return CreateAccountResult.CURRENCY_INVALID
        if not is_code(event.code):
            return CreateAccountResult.CODE_INVALID
        if not is_reference(event.reference):
            return CreateAccountResult.REFERENCE_INVALID
        if not is_amount(event.overdraft_limit):
            return CreateAccountResult.OVERDRAFT_LIMIT_INVALID
        if event.overdraft_limit and not flags & LIMITS_DEBITS:
            return CreateAccountResult.OVERDRAFT_LIMIT_INVALID
        if not is_valid_metadata(event.metadata):
            return CreateAccountResult.METADATA_INVALID
        if flags & OPENED_IMPORTED and self._is_too_old(event):
            return CreateAccountResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        return None

    def _is_too_old(self, event: Account) -> bool:
        """Return whether an imported account is not later than every existing one, or is in a closed period."""
        accounts = self._tables.accounts
        last_created_at = accounts.created_at[-1] if accounts else 0
        return event.timestamp <= last_created_at or self._tables.calendar.is_closed_at(event.timestamp)

    def compare_with_existing(self, event: Account) -> CreateAccountResult | None:
        """Return None if the account's id is new, EXISTS for a retry, or the result that names the first difference."""
        accounts = self._tables.accounts
        number = accounts.rows.get(event.id)
        if number is None:
            return None
        if event.flags != accounts.flags[number]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_FLAGS
        if event.reference != accounts.details.reference(number):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if event.currency != accounts.currencies[number]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if event.code != accounts.codes[number]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_CODE
        # Compare with the limit that the account was opened with, because an operator may have changed it since.
        if event.overdraft_limit != accounts.first_limit(number):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_OVERDRAFT_LIMIT
        # A request without metadata counts as a retry whatever metadata the account was opened with.
        if event.metadata and encode_metadata(event.metadata) != accounts.details.metadata(number):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_METADATA
        return CreateAccountResult.EXISTS

    def create_all(self, events: Sequence[Account], time: int) -> list[int]:
        """Open or refuse each account of a batch, and return the result numbers."""
        if native.IS_COMPILED and events:
            encoded = _try_encode(events)
            if encoded is not None:
                return self._create_with_compiled_code(events, encoded, time)
        return create_batch(self, events, time)

    def _create_with_compiled_code(self, events: Sequence[Account], encoded: bytes, time: int) -> list[int]:
        """Open a batch of accounts in compiled code as far as possible, and return the result numbers.

        The compiled code stops at the first account that might be refused. Python decides about that account, or about
        its whole linked chain, and the compiled code continues after it.
        """
        tables = self._tables
        tables.report_progress()
        # Indexing EncodedAccounts decodes the whole batch. Avoid that where the union of their flags is enough.
        possible_flags = events.flags if isinstance(events, EncodedAccounts) else _KNOWN_FLAGS
        is_import = bool(possible_flags & OPENED_IMPORTED and events[0].flags & OPENED_IMPORTED)
        batch = native.applying.AccountBatch(
            tables.accounts, encoded, time, tables.caller, tables.first_row_of_new_accounts, is_import
        )
        results = list[int]()
        while len(results) < len(events):
            first = len(results)
            # Imported accounts are opened in the order of their times, so only the first can lie in a closed period.
            is_in_closed_period = is_import and tables.calendar.is_closed_at(events[first].timestamp)
            # `batch.open` opens accounts from `first` on, and returns the index of the first that it has not opened.
            end = first if is_in_closed_period else batch.open(first)
            if possible_flags & LINKED:
                # If the compiled code has stopped inside a linked chain, undo its part, and leave the chain to Python.
                while end > first and events[end - 1].flags & LINKED:
                    tables.roll_back_accounts_to(len(tables.accounts) - 1)
                    end -= 1
            self.compiled_count += end - first
            results += [int(CreateAccountResult.CREATED)] * (end - first)
            if end < len(events):
                undecided = events[end : chain_end(events, end)]
                results += create_events(self, undecided, time + end, is_import=is_import)
        return results

    def savepoint(self) -> Savepoint:
        return len(self._tables.accounts), 0  # No timestamp needs restoring.

    def roll_back_to(self, savepoint: Savepoint) -> None:
        count, _ = savepoint
        self._tables.roll_back_accounts_to(count)

    def record_refusal(self, event: Account, result: Result) -> None:
        """Do nothing. A refused account is not recorded, so its id can be used again."""


def _try_encode(events: Sequence[Account]) -> bytes | None:
    """Encode the accounts for the compiled code, or return None if msgpack cannot represent one of their values."""
    if isinstance(events, EncodedAccounts):
        return events.encoded
    try:
        return msgpack.encode(events)
    except (OverflowError, UnicodeEncodeError):
        return None


def accounts_read_by(command: Command, accounts: Accounts) -> list[int]:
    """Return the numbers of the existing accounts that the command must read: those that it changes or resends."""
    # An account's reference and metadata may be on disk. The caller prefetches those of these accounts.
    requests = list[object](command.requests)
    for replay in command.requests:
        if isinstance(replay, ReplaySteps):
            requests += [step.request for step in replay.steps]
    ids = list[str]()
    for request in requests:
        if isinstance(request, CreateAccounts):
            events: Sequence[Account] = request.events
            ids += events.ids() if isinstance(events, EncodedAccounts) else [event.id for event in events]
        elif isinstance(request, UpdateAccount):
            ids.append(request.account_id)
    return sorted({number for number in map(accounts.rows.get, ids) if number is not None})
