"""Validates the fields of one line of a payments or accounts file, and turns them into a Transfer or an Account.

These checks never refuse more than the ledger would. They only do so sooner, without a cluster, and can quote the line.
A refusal carries the name and the ISO 20022 code of the ledger's result, if there is one. Checks that depend on the
ledger's state, such as whether an account exists or has funds, are left to the ledger.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple, NoReturn, Protocol

from msgspec.structs import asdict, replace

from raftpay import money
from raftpay.app.requests import account_of, transfer_of
from raftpay.ledger import (
    CODE_MAX,
    CURRENCY_LENGTH_MAX,
    ID_LENGTH_MAX,
    REFERENCE_LENGTH_MAX,
    Account,
    AccountFlag,
    CreateAccountResult,
    CreateTransferResult,
    Result,
    ResultClass,
    Transfer,
)
from raftpay.ledger.fields import is_valid_metadata
from raftpay.payments.submitter import FileResult

# A function that makes the id for a transfer whose line has none.
MakeId = Callable[[Transfer], str]

TIMEOUT_S_MAX: Final = 10 * 366 * 24 * 3600
# Columns with this prefix hold metadata: the column metadata.order has the values of the key "order".
METADATA: Final = "metadata."

_ID: Final = re.compile(rf"[!-~]{{1,{ID_LENGTH_MAX}}}")
_ACCOUNTS: Final = re.compile(rf"{_ID.pattern} {_ID.pattern}")
_CURRENCY: Final = re.compile(rf"[A-Z0-9._-]{{1,{CURRENCY_LENGTH_MAX}}}")
_WORDS: Final = {"": False, "false": False, "no": False, "0": False, "true": True, "yes": True, "1": True}
# A file may set only these account flags. Linked accounts and imported timestamps would break when split into batches.
ACCOUNT_FLAGS: Final = {
    flag.name.lower(): flag
    for flag in (
        AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS,
        AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS,
        AccountFlag.CLOSED,
    )
    if flag.name
}

_AMOUNT_INVALID: Final = CreateTransferResult.AMOUNT_INVALID
# These tuples are indexed by result number, which works because the numbers are contiguous from 0.
_TRANSFER_RESULTS: Final = tuple(CreateTransferResult)
_ACCOUNT_RESULTS: Final = tuple(CreateAccountResult)


class RejectionReason(NamedTuple):
    """Why a line is not in the ledger: the result's name for programs, an ISO 20022 code, and advice for people."""

    result: str
    iso_reason: str | None
    reason: str


_RETRY: Final = (
    "Nothing was paid. When the cause is fixed, run the file with --retry-refused, or pay the line in another file, "
    "never both"
)
# This replaces the ledger's own advice to use a new id, which would pay the whole amount a second time.
_PAID_OTHERWISE: Final = (
    "A payment was made with this id, and the line says something else. If it means that payment, look it up, restore "
    "the line as it was paid, and pay only the difference, with a new id; if it means another one, give it a new id"
)
# These reasons replace the ledger's own wording where its advice would be wrong for a line of a file.
_REASONS: Final = {
    int(CreateTransferResult.ID_ALREADY_FAILED): RejectionReason(
        "id_already_failed", "AM05", f"The ledger refused this payment in an earlier run. {_RETRY}"
    ),
    int(CreateTransferResult.PENDING_TRANSFER_EXPIRED): RejectionReason(
        "pending_transfer_expired",
        "TM01",
        "The hold has expired. To reserve the amount again, run the file with --retry-refused",
    ),
    int(CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED): RejectionReason(
        "pending_transfer_already_voided",
        "ARDT",
        "The amount was reserved, and somebody has voided the hold since. To reserve the amount again, put the line "
        "in another file, with a new id if it has one",
    ),
    int(FileResult.REPLACED): RejectionReason(
        "replaced",
        None,
        "A later version of this file, or another file with its payments, was started and may have paid this line: "
        "run that one. Only if it does not have the line, give the line a new id",
    ),
    int(FileResult.PAID_BY_ANOTHER_FILE): RejectionReason(
        "id_paid_before",
        "AM05",
        "A payment like this was made with this id before this file was first run, and was not made again. If the line "
        "means that payment, all is well; if it means another one, give it a new id",
    ),
}


class LineError(Exception):
    """A line cannot become a transfer or an account. The file's reader catches this error and rejects the line."""

    def __init__(self, result: str, iso_reason: str | None, reason: str) -> None:
        super().__init__(reason)
        self.result = result
        self.iso_reason = iso_reason
        self.reason = reason


def malformed(reason: str) -> LineError:
    """Return the error for a line whose structure is broken. FF01 is ISO 20022's code for an invalid file format."""
    return LineError("line_malformed", "FF01", reason)


def refuse(result: Result, reason: str) -> NoReturn:
    """Raise a LineError with the name and ISO 20022 code that the ledger would use for this result."""
    raise LineError(result.wire_name, result.iso_reason, reason)


class Form(Protocol):
    """Defines the columns of one kind of file, payments or accounts, and how a line becomes a ledger event."""

    noun: str
    # The names of the columns that a file must have, and of those that it may have.
    required: tuple[str, ...]
    optional: tuple[str, ...]
    # The numbers of the two results that mean that an event is in the ledger.
    created: int
    exists: int
    made_ids: int

    def event(self, fields: Mapping[str, str], line: int) -> Transfer | Account:
        """Validate a line's fields and return its event. Raises LineError. Call this once per line, in order."""
        ...

    def why(self, number: int) -> "RejectionReason":
        """Explain a result number other than `created` and `exists`, and advise what to do about the line."""
        ...

    def total_minor(self, events: Sequence[Transfer | Account]) -> int:
        """Return the total amount that the events move, in minor units."""
        ...


@dataclass(slots=True)
class PaymentForm:
    """Turns each line into a transfer. Without an id column, the id is `run`, a colon and the line number."""

    run: str
    # The currencies outside ISO 4217 that are accepted, or None to accept any.
    own_currencies: Collection[str] | None = ()
    exponents: Mapping[str, int] = field(default_factory=dict)
    # If set, this makes the ids instead of `run`, also for lines whose id field is empty.
    make_id: MakeId | None = None
    # Maps a line's number to the number in its id. It is called once per line, in order.
    number: Callable[[int], int] = int
    # The number of lines so far that had no id of their own.
    made_ids: int = 0
    noun: str = "payments"
    required: tuple[str, ...] = ("debit_account", "credit_account", "amount", "currency")
    optional: tuple[str, ...] = ("id", "code", "reference", "pending", "timeout_s")
    created: int = CreateTransferResult.CREATED
    exists: int = CreateTransferResult.EXISTS

    def event(self, fields: Mapping[str, str], line: int) -> Transfer:
        invalid = CreateTransferResult
        debit_account, credit_account = fields["debit_account"].strip(), fields["credit_account"].strip()
        given_id = fields.get("id")
        if self.make_id and given_id is not None and not given_id.strip():
            given_id = None
        payment_id = f"{self.run}:{self.number(line)}" if given_id is None else given_id.strip()
        if given_id is not None:
            check_id("id", payment_id, invalid.ID_INVALID)
        if _ACCOUNTS.fullmatch(f"{debit_account} {credit_account}") is None:
            check_id("debit_account", debit_account, invalid.DEBIT_ACCOUNT_ID_INVALID)
            check_id("credit_account", credit_account, invalid.CREDIT_ACCOUNT_ID_INVALID)
        if debit_account == credit_account:
            refuse(invalid.ACCOUNTS_MUST_BE_DIFFERENT, f"debit_account and credit_account are both {debit_account!r}")
        currency = read_currency(fields["currency"], self.own_currencies)
        amount = read_amount(fields["amount"], currency, self.exponents, _AMOUNT_INVALID)
        hold = _pending(fields) if fields.get("pending") or fields.get("timeout_s") else None
        code = read_code(fields["code"], invalid.CODE_INVALID) if "code" in fields else 0
        reference = fields.get("reference", "")
        if len(reference) > REFERENCE_LENGTH_MAX:
            check_reference(reference, invalid.REFERENCE_INVALID)
        metadata = None if _PAYMENT_COLUMNS.issuperset(fields) else _metadata(fields, invalid.METADATA_INVALID)
        # A plain payment has no defaults or implied flags, so it is built directly, which is faster than `transfer_of`.
        payment = Transfer(
            payment_id, debit_account, credit_account, amount, code, 0, reference, currency, "", 0, 0, metadata
        )
        if hold:
            payment = transfer_of(asdict(payment) | hold)
        if given_id is None:
            self.made_ids += 1
            if self.make_id:
                payment = replace(payment, id=self.make_id(payment))
        return payment

    def why(self, number: int) -> "RejectionReason":
        if number in _REASONS:
            return _REASONS[number]
        result = _TRANSFER_RESULTS[number]
        if result.result_class is ResultClass.STATE:
            # Drop the ledger's advice to use a new id: the line could then be paid twice, once with that id and once by
            # --retry-refused.
            cause = result.sentence.partition(":")[0]
            return RejectionReason(result.wire_name, result.iso_reason, f"{cause}. {_RETRY}")
        if result.wire_name.startswith("exists_with"):
            return RejectionReason(result.wire_name, result.iso_reason, _PAID_OTHERWISE)
        return RejectionReason(result.wire_name, result.iso_reason, result.sentence)

    def total_minor(self, events: Sequence[Transfer | Account]) -> int:
        return sum(filter(None, map(attrgetter("amount"), events)))


_PAYMENT_COLUMNS: Final = frozenset((*PaymentForm("").required, *PaymentForm("").optional))


@dataclass(slots=True)
class AccountForm:
    """Turns each line into an account. Every account has its own id, so loading the file again opens nothing twice."""

    own_currencies: Collection[str] | None = ()
    exponents: Mapping[str, int] = field(default_factory=dict)
    made_ids: int = 0
    noun: str = "accounts"
    required: tuple[str, ...] = ("id", "currency")
    optional: tuple[str, ...] = ("code", "reference", "flags", "overdraft_limit")
    created: int = CreateAccountResult.CREATED
    exists: int = CreateAccountResult.EXISTS

    def event(self, fields: Mapping[str, str], line: int) -> Account:
        invalid = CreateAccountResult
        account_id = fields["id"].strip()
        check_id("id", account_id, invalid.ID_INVALID)
        currency = read_currency(fields["currency"], self.own_currencies)
        limit = fields.get("overdraft_limit", "").strip()
        result = invalid.OVERDRAFT_LIMIT_INVALID
        minor = read_amount(limit, currency, self.exponents, result, column="overdraft_limit") if limit else None
        read = {
            "flags": _account_flags(fields.get("flags", "")),
            "code": read_code(fields.get("code", ""), invalid.CODE_INVALID),
            "reference": check_reference(fields.get("reference", ""), invalid.REFERENCE_INVALID),
            "metadata": _metadata(fields, invalid.METADATA_INVALID),
        }
        return account_of({"id": account_id, "currency": currency, "overdraft_limit": minor, **read}, is_from_file=True)

    def why(self, number: int) -> "RejectionReason":
        result = _ACCOUNT_RESULTS[number]
        return RejectionReason(result.wire_name, result.iso_reason, result.sentence)

    def total_minor(self, events: Sequence[Transfer | Account]) -> int:
        return 0


def check_id(column: str, found: str, result: Result) -> None:
    if _ID.fullmatch(found) is None:
        why = f"is {found!r}" if len(found) <= ID_LENGTH_MAX else f"has {len(found)} characters"
        why = why if found else "is empty"
        refuse(result, f"{column} {why}: expected 1-{ID_LENGTH_MAX} printable ASCII characters without space")


def read_currency(text: str, own_currencies: Collection[str] | None) -> str:
    """Return a line's currency code. Raises LineError if it is neither in ISO 4217 nor in `own_currencies`.

    If `own_currencies` is None, any well-formed code is accepted.
    """
    if text in money.EXPONENTS:
        return text
    currency = text.strip()
    if _CURRENCY.fullmatch(currency) is None:
        known = currency.upper() if currency.upper() in money.EXPONENTS else "EUR"
        found = repr(currency[:40]) if currency else "empty"
        expected = f"1-{CURRENCY_LENGTH_MAX} of A-Z 0-9 . _ -, like {known}"
        refuse(CreateAccountResult.CURRENCY_INVALID, f"currency is {found}: expected {expected}")
    if own_currencies is not None and currency not in own_currencies:
        try:
            told = "If it is your own unit, record its decimals with `raftpay unit set`; the cluster must then answer"
            money.check_listed(currency, otherwise=f"{told}. Or count it in whole numbers: --own-currency {currency}")
        except money.AmountError as error:
            refuse(CreateAccountResult.CURRENCY_INVALID, str(error))
    return currency


def read_amount(
    text: str, currency: str, exponents: Mapping[str, int], result: Result, *, column: str = "amount"
) -> int:
    try:
        return money.parse(text.strip(), currency, exponent=exponents.get(currency))
    except money.AmountError as error:
        refuse(result, f"{column}: {error}")


def read_code(text: str, result: Result) -> int:
    found = text.strip() or "0"
    if not (found.isascii() and found.isdigit() and len(found) <= 5 and int(found) <= CODE_MAX):
        refuse(result, f"code is {found[:40]!r}: expected a whole number from 0 to {CODE_MAX}")
    return int(found)


def check_reference(text: str, result: Result) -> str:
    if len(text) > REFERENCE_LENGTH_MAX:
        refuse(result, f"reference has {len(text)} characters, at most {REFERENCE_LENGTH_MAX} are accepted")
    return text


def _pending(fields: Mapping[str, str]) -> dict[str, object] | None:
    """Return the flags and the timeout if the line is a hold, or None if it is a plain payment."""
    word = fields.get("pending", "").strip().lower()
    if word not in _WORDS:
        raise malformed(f"pending is {word[:40]!r}: expected true or false, or nothing for false")
    timeout = fields.get("timeout_s", "").strip() or "0"
    if not (timeout.isascii() and timeout.isdigit() and len(timeout) <= 9 and int(timeout) <= TIMEOUT_S_MAX):
        raise malformed(f"timeout_s is {timeout[:40]!r}: expected whole seconds from 0 (never) to {TIMEOUT_S_MAX}")
    if int(timeout) and not _WORDS[word]:
        result = CreateTransferResult.TIMEOUT_RESERVED_FOR_PENDING_TRANSFER
        refuse(result, f"timeout_s is {timeout}, but pending is not true: only a pending transfer times out")
    return {"flags": ["pending"], "timeout_s": timeout} if _WORDS[word] else None


def _account_flags(text: str) -> list[str]:
    words = text.replace("|", " ").split()
    if unknown := [word for word in words if word.lower() not in ACCOUNT_FLAGS]:
        raise malformed(f"flags has {unknown[0][:40]!r}: expected {', '.join(ACCOUNT_FLAGS)}, separated by |")
    return [word.lower() for word in words]


def is_metadata_column(name: str) -> bool:
    return name.startswith(METADATA)


def _metadata(fields: Mapping[str, str], result: Result) -> dict[str, str] | None:
    """Collect a line's `metadata.*` columns into a dict, skipping empty cells. Return None if there are no values."""
    pairs = {name.removeprefix(METADATA): text for name, text in fields.items() if text and is_metadata_column(name)}
    if not is_valid_metadata(pairs):
        refuse(result, result.sentence)
    return pairs or None
