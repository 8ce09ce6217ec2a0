"""Builds the templates with which the compiled code in native/paging.pyx encodes records as msgpack for replies.

The compiled code creates no record objects. It writes a template's constant bytes (*literals*) in turn with the values
of a row (*cells*). For a record {"id": …, "amount": …}, the first literal is the map's header and the key "id", and the
second is the key "amount". The row's id and amount follow them.

The templates are cut from what msgspec makes of sample records, so the compiled code and msgspec cannot disagree about
a key or its position. quick_replies.py and account_history.py pass the templates on.
"""

from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Final, NamedTuple

from msgspec import Raw, Struct, msgpack, structs

from raftpay.ledger.days import date_of
from raftpay.ledger.fields import decode_metadata
from raftpay.ledger.internal_accounts import FILES_ACCOUNT
from raftpay.ledger.records import AccountRecord, BalanceRecord, SentRecord
from raftpay.ledger.row import COLUMNS, TEXT
from raftpay.ledger.rules.permissions import is_in_prefix
from raftpay.ledger.tables.holds import STATUS_NAMES
from raftpay.ledger.types import AUDIT_ACCOUNT

# The four balances of the queried account.
_BALANCES: Final = BalanceRecord.__struct_fields__[1:5]
# The values in a record that are not columns of its row. In `_CELLS` they come after the columns.
_AFTER_COLUMNS: Final = (*_BALANCES, "currency", "pending_status", "captured", "remaining", "refunded")
# All values that compiled code can put into the record of a row. It refers to them by their index in this list.
_CELLS: Final = [*(column.name for column in COLUMNS), *_AFTER_COLUMNS]
# Maps the name of a field in a reply to its name in `_CELLS`, where the two differ.
_RENAMED: Final = {"debit_account": "debit", "credit_account": "credit", "by": "caller", "transfer_id": "id"}


class RecordForm(NamedTuple):
    """A template for a record's msgpack. Between each two literals goes the value of one cell, given by its index."""

    literals: list[bytes]
    cells: list[int]


class ReplyEncoding(Struct, frozen=True):
    """Everything that compiled code needs to know about rows and records, apart from the order of the columns."""

    # For each column of a row, whether it is a text.
    are_texts: list[bool]
    # Twelve templates: for a transfer in a page, for a payment that was looked up by id, and for a hold that was looked
    # up by id. Each comes four times: plain, with a value date, with a hold's total, and with both.
    transfer_forms: list[RecordForm]
    balance_form: RecordForm
    account_form: RecordForm
    # The names of a hold's statuses, followed by "" for a transfer that is not a hold.
    status_names: list[str]
    # These return the msgpack of a value date and of stored metadata.
    encode_date: Callable[[int], bytes]
    encode_metadata: Callable[[str], bytes]
    # Takes an account's id and a prefix, and says whether a caller that is limited to that prefix may see the account.
    is_in_prefix: Callable[[str, str], bool]
    # A row that debits this account belongs to the audit log. Its metadata is internal, and is left out of replies.
    audit_account: str = AUDIT_ACCOUNT
    # A row that debits this account is a record of `raftpay pay`. Python decides whether a limited caller may see it.
    files_account: str = FILES_ACCOUNT


@cache
def reply_encoding() -> ReplyEncoding:
    # The sample values only decide which fields are encoded, because msgspec omits those that have their default.
    plain = SentRecord("", "", "", 0, "", 0, "", 0, "", 0, 0, "", {}, "", "")
    kinds = plain, structs.replace(plain, refunded=0), structs.replace(plain, captured=0, remaining=0, expires_at=0)
    transfers = [
        structs.replace(kind, hold_total=total, value_date=day)
        for kind in kinds
        for total in (0, 1)
        for day in (None, date_of(1))
    ]
    account = AccountRecord("", "", 0, "", 0, 0, "open", 0, 0, 0, 0, 0)
    return ReplyEncoding(
        are_texts=[column.type == TEXT for column in COLUMNS],
        transfer_forms=[_form_of(record, _CELLS) for record in transfers],
        balance_form=_form_of(BalanceRecord(0, 0, 0, 0, 0), _CELLS),
        account_form=_form_of(account, [_RENAMED.get(name, name) for name in account.__struct_fields__]),
        status_names=[*STATUS_NAMES, ""],
        encode_date=_encode_date,
        encode_metadata=lambda text: msgpack.encode(decode_metadata(text)),
        is_in_prefix=is_in_prefix,
    )


@lru_cache(maxsize=1024)
def _encode_date(day: int) -> bytes:
    return msgpack.encode(date_of(day))


def _form_of(record: Struct, cells: Sequence[str]) -> RecordForm:
    """Return the template for records like this one. A field that is not among `cells` keeps its value."""
    remaining = msgpack.encode(record)
    form = RecordForm([], [])
    for name, value in msgpack.decode(remaining, type=dict[str, Raw]).items():
        if (cell := _RENAMED.get(name, name)) in cells:
            before, key, remaining = remaining.partition(msgpack.encode(name))
            form.literals.append(before + key)
            form.cells.append(cells.index(cell))
            remaining = remaining[len(value) :]
    form.literals.append(remaining)
    return form
