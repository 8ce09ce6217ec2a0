"""The rules for opening an account. The checks run in the order of CreateAccountResult.

batches.py calls this module for each account, after its own checks of linked chains and imports.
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
from raftpay.ledger.flags import LIMITS, LIMITS_DEBITS, LINKED, OPENED_IMPORTED
from raftpay.ledger.results import CreateAccountResult, Result
from raftpay.ledger.rules.batches import chain_end, create_batch, create_events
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

    def create_all(self, events: Sequence[Account], time: int) -> list[int]:
        """Do what `create_batch` does, but with compiled code for each linked chain that is certain to succeed."""
        tables = self._tables
        results = list[int]()
        if not (native.IS_COMPILED and events and (encoded := _try_encode(events))):
            return create_batch(self, events, time)
        tables.report_progress()
        # Encoded accounts are decoded only for an import, a linked chain, or an account that Python must decide.
        flags = events.flags if isinstance(events, EncodedAccounts) else _KNOWN_FLAGS
        is_import = bool(flags & self.imported_flag and events[0].flags & self.imported_flag)
        batch = native.applying.AccountBatch(
            tables.accounts, encoded, time, tables.caller, tables.first_row_of_new_accounts, is_import
        )
        while (first := len(results)) < len(events):
            # Imported accounts are opened in the order of their times, so only the first can lie in a closed period.
            is_closed = is_import and tables.calendar.is_closed_at(events[first].timestamp)
            end = opened = first if is_closed else batch.open(first)
            while flags & LINKED and end > first and events[end - 1].flags & LINKED:
                end -= 1
            if end < opened:
                tables.roll_back_accounts_to(len(tables.accounts) - (opened - end))
            self.compiled_count += end - first
            results += [int(CreateAccountResult.CREATED)] * (end - first)
            if end < len(events):
                results += create_events(self, events[end : chain_end(events, end)], time + end, is_import=is_import)
        return results

    def mark(self) -> tuple[int, int]:
        return len(self._tables.accounts), 0

    def roll_back_to(self, mark: tuple[int, int]) -> None:
        self._tables.roll_back_accounts_to(mark[0])

    def record(self, event: Account, result: Result) -> None:
        """Do nothing. A refused account is not recorded, so its id can be used again."""

    def find_existing(self, event: Account) -> CreateAccountResult | None:
        """Return None if the account's id is new, EXISTS for a retry, or the result that names the first difference."""
        accounts = self._tables.accounts
        row = accounts.rows.get(event.id)
        if row is None:
            return None
        if event.flags != accounts.flags[row]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_FLAGS
        if event.reference != accounts.details.reference(row):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_REFERENCE
        if event.currency != accounts.currencies[row]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_CURRENCY
        if event.code != accounts.codes[row]:
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_CODE
        if event.overdraft_limit != accounts.first_limit(row):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_OVERDRAFT_LIMIT
        if event.metadata and encode_metadata(event.metadata) != accounts.details.metadata(row):
            return CreateAccountResult.EXISTS_WITH_DIFFERENT_METADATA
        return CreateAccountResult.EXISTS

    def create(self, event: Account, time: int) -> CreateAccountResult:
        """Open the account, or return the reason for refusing it. `time` is the event's time in nanoseconds."""
        self._tables.step()
        refusal = self._refusal(event)
        if refusal is not None:
            return refusal
        self._tables.open_account(event, event.timestamp if event.flags & self.imported_flag else time)
        return CreateAccountResult.CREATED

    def _refusal(self, event: Account) -> CreateAccountResult | None:
        flags = event.flags
        if flags & ~_KNOWN_FLAGS:
            return CreateAccountResult.RESERVED_FLAG
        if not is_id(event.id):
            return CreateAccountResult.ID_INVALID
        existing = self.find_existing(event)
        if existing is not None:
            return existing
        if flags & LIMITS == LIMITS:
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
        if flags & self.imported_flag and self._regresses(event):
            return CreateAccountResult.IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS
        return None

    def _regresses(self, event: Account) -> bool:
        last = max(self._tables.accounts.created_at[-1:], default=0)
        return event.timestamp <= last or self._tables.calendar.is_closed_at(event.timestamp)


def _try_encode(events: Sequence[Account]) -> bytes | None:
    """Encode the accounts for the compiled code, or return None if msgpack cannot represent one of their values."""
    if isinstance(events, EncodedAccounts):
        return events.encoded
    try:
        return msgpack.encode(events)
    except (OverflowError, UnicodeEncodeError):
        return None


def accounts_read_by(command: Command, accounts: Accounts) -> list[int]:
    """Return the existing accounts whose details the command reads, because it opens them again or changes them."""
    steps = [step for request in command.requests if isinstance(request, ReplaySteps) for step in request.steps]
    ids = list[str]()
    for request in (*command.requests, *(step.request for step in steps)):
        if isinstance(request, CreateAccounts):
            events: Sequence[Account] = request.events
            ids += events.ids() if isinstance(events, EncodedAccounts) else [event.id for event in events]
        elif isinstance(request, UpdateAccount):
            ids.append(request.account_id)
    return sorted({row for row in map(accounts.rows.get, ids) if row is not None})
