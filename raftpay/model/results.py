"""The results that the ledger gives for each item, and the receipts of transactions. Each result has a number, a name,
a class, and a sentence that tells the caller what to do.

Each member of the enums below is written as `NAME = number, class, ISO 20022 reason, sentence`. The sentence may be a
pair of a cause and an advice.

Results are data, never exceptions. An item gets the result of the first check that fails. The numbers are the wire
format, so a released number never changes its meaning. New results get new numbers wherever they are checked, so the
order of an enum is only roughly that of the checks. The checks themselves are in rules/.

Many of the names, and their order, follow TigerBeetle's results.

Receipts are on the hot path, so they are encoded as msgpack arrays. rules/transactions.py writes those bytes directly.
"""

from enum import Enum, IntEnum
from typing import Final, Self

from msgspec import Struct


class ResultClass(Enum):
    """Says whether an item succeeded and, if not, whether trying again could help."""

    OK = "ok"
    """The item is in effect, from this request or an earlier one."""
    DEFINITE = "definite"
    """The item will never succeed as sent: it is malformed or conflicts with what exists."""
    STATE = "state"
    """The ledger's state caused the refusal. A transfer's id is spent: use a new id if the payment is still owed."""


OK = ResultClass.OK
DEFINITE = ResultClass.DEFINITE
STATE = ResultClass.STATE
# These ISO 20022 codes must not appear in a status report. NOOR and ARDT are return and cancellation reasons, and the
# status reason RF01 means something else: a reference that is not unique.
_NO_STATUS_REASONS = ("NOOR", "ARDT", "RF01")
_METADATA_LIMITS = (
    "Give at most 16 pairs of metadata, with keys of 1 to 40 characters and values of up to 255, and 8 KiB in all."
)


class Result(IntEnum):
    """The base class of the result enums. Each member lists its number, class, ISO 20022 reason and sentence.

    iso_reason: the nearest ISO 20022 reason code. Programs match on it, so it never changes. Not all of these codes are
    status reasons, so use `iso_status_reason` in a status report.
    """

    _value_: int
    result_class: ResultClass
    iso_reason: str | None
    sentence: str
    # The sentence without its advice, for callers that add their own advice. If the member gives one text instead of a
    # pair, this is that text without the final period.
    cause: str

    # The default arguments exist for the type checker, because Result(number) looks up a member, as in any enum.
    def __new__(
        cls,
        number: int,
        result_class: ResultClass = DEFINITE,
        iso_reason: str | None = None,
        text: str | tuple[str, str] = "",
    ) -> Self:
        result = int.__new__(cls, number)
        result._value_ = number
        result.result_class = result_class
        result.iso_reason = iso_reason
        result.sentence = text if isinstance(text, str) else ": ".join(text)
        result.cause = text.removesuffix(".") if isinstance(text, str) else text[0]
        return result

    @property
    def wire_name(self) -> str:
        """Return the lower-case name that the HTTP API and the CLI show."""
        return self.name.lower()

    @property
    def iso_status_reason(self) -> str | None:
        """Return the ISO 20022 ExternalStatusReason1Code for a pain.002 report, or None if no code fits."""
        return None if self.iso_reason in _NO_STATUS_REASONS else self.iso_reason

    @property
    def is_ok(self) -> bool:
        """Return whether the item is in effect, from this request or from an earlier one."""
        return self.result_class is ResultClass.OK


# The formatter is switched off so that the enums below read as tables, with one result per row.
# fmt: off

class CreateAccountResult(Result):
    """The result of a request to open an account."""

    CREATED = 0, OK, None, ("Done", "the account is in the ledger and will stay there.")
    LINKED_EVENT_FAILED = 1, DEFINITE, None, (
        "Another item of its chain was refused, so nothing of the chain took effect",
        "correct the refused item and send the whole chain again.")
    LINKED_EVENT_CHAIN_OPEN = 2, DEFINITE, None, (
        "The last item of the batch is flagged LINKED, so its chain never ends",
        "clear the flag on the last item of each chain.")
    IMPORTED_EVENT_EXPECTED = 3, DEFINITE, None, (
        "The batch began with an IMPORTED item", "flag all items of a batch IMPORTED, or none.")
    IMPORTED_EVENT_NOT_EXPECTED = 4, DEFINITE, None, (
        "The batch began with an item that is not IMPORTED", "send imported items in a batch of their own.")
    TIMESTAMP_MUST_BE_ZERO = 5, DEFINITE, "DT01", (
        "Leave the timestamp 0", "the ledger assigns it, except to items flagged IMPORTED.")
    IMPORTED_EVENT_TIMESTAMP_OUT_OF_RANGE = 6, DEFINITE, "DT01", (
        "Give the imported item its own timestamp, from 1 to 2^63-1 nanoseconds since the epoch.")
    IMPORTED_EVENT_TIMESTAMP_MUST_NOT_ADVANCE = 7, DEFINITE, "DT01", (
        "An imported item must be in the past", "give it a timestamp before the ledger's time.")
    RESERVED_FLAG = 8, DEFINITE, None, "Clear the flag bits that have no meaning for an account in this release."
    ID_INVALID = 9, DEFINITE, "AC01", "Give an id of 1 to 64 printable ASCII characters without spaces."
    EXISTS_WITH_DIFFERENT_FLAGS = 10, DEFINITE, "AM05", (
        "The account exists with different flags", "look it up, and use another id if you mean a new account.")
    EXISTS_WITH_DIFFERENT_REFERENCE = 11, DEFINITE, "AM05", (
        "The account exists with a different reference", "look it up, and use another id if you mean a new account.")
    EXISTS_WITH_DIFFERENT_CURRENCY = 12, DEFINITE, "AM05", (
        "The account exists in a different currency", "look it up, and use another id if you mean a new account.")
    EXISTS_WITH_DIFFERENT_CODE = 13, DEFINITE, "AM05", (
        "The account exists with a different code", "look it up, and use another id if you mean a new account.")
    EXISTS_WITH_DIFFERENT_OVERDRAFT_LIMIT = 14, DEFINITE, "AM05", (
        "The account was opened with a different overdraft_limit", "ask an operator to change it.")
    EXISTS = 15, OK, None, ("Already done", "the same account is in the ledger.")
    FLAGS_ARE_MUTUALLY_EXCLUSIVE = 16, DEFINITE, None, (
        "Choose one of DEBITS_MUST_NOT_EXCEED_CREDITS and CREDITS_MUST_NOT_EXCEED_DEBITS, or neither.")
    CURRENCY_INVALID = 17, DEFINITE, "AC09", "Give a currency of 1 to 12 characters of A-Z 0-9 . _ and -, as in EUR."
    CODE_INVALID = 18, DEFINITE, None, "Give a code from 0 to 65535."
    REFERENCE_INVALID = 19, DEFINITE, None, "Shorten the reference to at most 140 characters."
    OVERDRAFT_LIMIT_INVALID = 20, DEFINITE, "AM12", (
        "Give an overdraft_limit from 0 to 2^63-1, and one above 0 only with DEBITS_MUST_NOT_EXCEED_CREDITS.")
    IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS = 21, DEFINITE, "DT01", (
        "The ledger already has a later account, even without IMPORTED, or the time is in a closed period",
        "import in order of time, or else import into a new ledger.")
    EXISTS_WITH_DIFFERENT_METADATA = 22, DEFINITE, "AM05", (
        "The account was opened with different metadata", "change it with update_account, or use another id.")
    METADATA_INVALID = 23, DEFINITE, None, _METADATA_LIMITS


def _id_taken(difference: str) -> tuple[str, str]:
    """Return the cause and the advice for a transfer whose id belongs to a stored transfer with this difference."""
    cause = f"The id belongs to a transfer with {difference}"
    return cause, "look it up, and use a new id if you mean another transfer."


def _if_owed(cause: str, advice: str) -> tuple[str, str]:
    """Return the cause, and the advice with "if the payment is still owed" in front.

    This is for advice that pays under a new id. The ledger cannot know whether the payment was made in another way.
    """
    return cause, f"if the payment is still owed, {advice}"


class CreateTransferResult(Result):
    """The result of a request to make a transfer or a transaction."""

    CREATED = 0, OK, None, ("Done", "the transfer is in the ledger and will stay there.")
    LINKED_EVENT_FAILED = 1, DEFINITE, None, (
        "Another item of its chain was refused, so nothing of the chain took effect",
        "correct the refused item and send the whole chain again.")
    LINKED_EVENT_CHAIN_OPEN = 2, DEFINITE, None, (
        "The last item of the batch is flagged LINKED, so its chain never ends",
        "clear the flag on the last item of each chain.")
    IMPORTED_EVENT_EXPECTED = 3, DEFINITE, None, (
        "The batch began with an IMPORTED item", "flag all items of a batch IMPORTED, or none.")
    IMPORTED_EVENT_NOT_EXPECTED = 4, DEFINITE, None, (
        "The batch began with an item that is not IMPORTED", "send imported items in a batch of their own.")
    TIMESTAMP_MUST_BE_ZERO = 5, DEFINITE, "DT01", (
        "Leave the timestamp 0", "the ledger assigns it, except to items flagged IMPORTED.")
    IMPORTED_EVENT_TIMESTAMP_OUT_OF_RANGE = 6, DEFINITE, "DT01", (
        "Give the imported item its own timestamp, from 1 to 2^63-1 nanoseconds since the epoch.")
    IMPORTED_EVENT_TIMESTAMP_MUST_NOT_ADVANCE = 7, DEFINITE, "DT01", (
        "An imported item must be in the past", "give it a timestamp before the ledger's time.")
    RESERVED_FLAG = 8, DEFINITE, None, (
        "The nodes do not know one of the flags",
        "upgrade them all for FORCED, KEEP_REST, ADJUST or TAKE_REST, and clear bits that have no meaning.")
    ID_INVALID = 9, DEFINITE, "RF01", (
        "Give an id of 1 to 64 printable ASCII characters without spaces; a UUIDv7 is a good one. If a transaction has "
        "unnamed legs, its id may have only 60 characters.")
    EXISTS_WITH_DIFFERENT_FLAGS = 10, DEFINITE, "AM05", _id_taken("different flags")
    EXISTS_WITH_DIFFERENT_TARGET_ID = 11, DEFINITE, "AM05", _id_taken("a different target_id")
    EXISTS_WITH_DIFFERENT_TIMEOUT = 12, DEFINITE, "AM05", _id_taken("a different timeout_s")
    EXISTS_WITH_DIFFERENT_DEBIT_ACCOUNT = 13, DEFINITE, "AM05", _id_taken("a different debit account")
    EXISTS_WITH_DIFFERENT_CREDIT_ACCOUNT = 14, DEFINITE, "AM05", _id_taken("a different credit account")
    EXISTS_WITH_DIFFERENT_AMOUNT = 15, DEFINITE, "AM05", _id_taken("a different amount")
    EXISTS_WITH_DIFFERENT_REFERENCE = 16, DEFINITE, "AM05", _id_taken("a different reference")
    EXISTS_WITH_DIFFERENT_CURRENCY = 17, DEFINITE, "AM05", _id_taken("a different currency")
    EXISTS_WITH_DIFFERENT_CODE = 18, DEFINITE, "AM05", _id_taken("a different code")
    EXISTS = 19, OK, None, (
        "Already done", "the same transfer is in the ledger. It took effect once and will not do so again.")
    ID_ALREADY_FAILED = 20, STATE, "AM05", (
        "A transfer with this id was refused before and stays refused",
        "use a new id only if the payment is still owed, and nobody has made it under another id since.")
    FLAGS_ARE_MUTUALLY_EXCLUSIVE = 21, DEFINITE, None, (
        "Choose one of PENDING, POST_PENDING, VOID_PENDING, ADJUST and REVERSAL, and only the other flags that the "
        "reference allows with it.")
    DEBIT_ACCOUNT_ID_INVALID = 22, DEFINITE, "AC02", (
        "Give a debit account of 1 to 64 printable ASCII characters without spaces, and none for a reversal.")
    CREDIT_ACCOUNT_ID_INVALID = 23, DEFINITE, "AC03", (
        "Give a credit account of 1 to 64 printable ASCII characters without spaces, and none for a reversal.")
    ACCOUNTS_MUST_BE_DIFFERENT = 24, DEFINITE, "AC01", (
        "Debit and credit account are the same", "name two different accounts.")
    TARGET_ID_MUST_BE_EMPTY = 25, DEFINITE, None, (
        "Leave target_id empty", "only a post, a void or a reversal has a target.")
    TARGET_ID_MUST_NOT_BE_EMPTY = 26, DEFINITE, "NOOR", "Name in target_id the transfer to post, void or reverse."
    TARGET_ID_INVALID = 27, DEFINITE, "NOOR", "Give a target_id of 1 to 64 printable ASCII characters without spaces."
    TARGET_ID_MUST_BE_DIFFERENT = 28, DEFINITE, "NOOR", (
        "The target_id is the transfer's own id", "name an earlier transfer.")
    TIMEOUT_RESERVED_FOR_PENDING_TRANSFER = 29, DEFINITE, None, (
        "Leave timeout_s 0", "only a transfer flagged PENDING can expire.")
    CLOSING_TRANSFER_MUST_BE_PENDING = 30, DEFINITE, None, (
        "Add PENDING to CLOSING_DEBIT or CLOSING_CREDIT, so that a void can open the account again.")
    AMOUNT_INVALID = 31, DEFINITE, "AM12", (
        "Give an amount from 0 to 2^63-1 minor units; only a post, a void, a reversal or an ADJUST may leave it out. "
        "With TAKE_REST, you must leave it out.")
    REFERENCE_INVALID = 32, DEFINITE, None, "Shorten the reference to at most 140 characters."
    CODE_INVALID = 33, DEFINITE, None, "Give a code from 0 to 65535."
    DEBIT_ACCOUNT_NOT_FOUND = 34, STATE, "AC02", _if_owed(
        "The debit account does not exist", "create it or correct it, then send the transfer under a new id.")
    CREDIT_ACCOUNT_NOT_FOUND = 35, STATE, "AC03", _if_owed(
        "The credit account does not exist, or it is hidden from your token and cannot take the money",
        "correct that, then use a new id.")
    ACCOUNTS_MUST_HAVE_THE_SAME_CURRENCY = 36, DEFINITE, "AM03", (
        "The accounts have different currencies",
        "exchange the money with two linked transfers, through an account of your own in each currency.")
    TRANSFER_MUST_HAVE_THE_SAME_CURRENCY_AS_ACCOUNTS = 37, DEFINITE, "AM03", (
        "The currency is not that of the accounts", "correct it, or leave it empty.")
    PENDING_TRANSFER_NOT_FOUND = 38, STATE, "NOOR", _if_owed(
        "The pending transfer does not exist", "create it first or correct target_id, then use a new id.")
    PENDING_TRANSFER_NOT_PENDING = 39, DEFINITE, "NOOR", (
        "The target was not created with PENDING",
        "only a pending transfer can be posted or voided; to send a posted one back, use REVERSAL.")
    PENDING_TRANSFER_HAS_DIFFERENT_DEBIT_ACCOUNT = 40, DEFINITE, "AC02", (
        "The pending transfer has a different debit account",
        "leave debit_account empty, or correct debit_account or target_id.")
    PENDING_TRANSFER_HAS_DIFFERENT_CREDIT_ACCOUNT = 41, DEFINITE, "AC03", (
        "The pending transfer has a different credit account",
        "leave credit_account empty, or correct credit_account or target_id.")
    PENDING_TRANSFER_HAS_DIFFERENT_CURRENCY = 42, DEFINITE, "AM03", (
        "The pending transfer is in a different currency",
        "leave the currency empty, or correct the currency or target_id.")
    PENDING_TRANSFER_HAS_DIFFERENT_CODE = 43, DEFINITE, None, (
        "The pending transfer has a different code", "leave the code 0, or correct the code or target_id.")
    # Unlike a refusal for lack of funds, this one leaves the id of a plain post free: a post ends its hold, so only one
    # can succeed. With KEEP_REST the hold stays open, and once it is raised, a delayed copy could be paid in addition
    # to the post that replaced it. So the id is then spent, as a transaction's is (spent_ids.py).
    EXCEEDS_PENDING_TRANSFER_AMOUNT = 44, DEFINITE, "AM02", (
        "The amount is more than is reserved",
        "post less, or raise the hold. Keep the id, so that it pays once. With KEEP_REST or in a transaction, use a "
        "new id.")
    PENDING_TRANSFER_HAS_DIFFERENT_AMOUNT = 45, DEFINITE, "AM09", (
        "A void releases the whole reserved amount", "leave amount out, or give exactly that.")
    PENDING_TRANSFER_ALREADY_POSTED = 46, DEFINITE, "ARDT", (
        "The pending transfer has been posted already, so nothing is left to post or void",
        "to send the money back, reverse the post.")
    PENDING_TRANSFER_ALREADY_VOIDED = 47, DEFINITE, "ARDT", _if_owed(
        "The pending transfer has been voided already and its hold released", "make a new transfer to move the money.")
    PENDING_TRANSFER_EXPIRED = 48, DEFINITE, "TM01", _if_owed(
        "The pending transfer has expired and its hold is released", "make a new transfer to move the money.")
    REVERSED_TRANSFER_NOT_FOUND = 49, STATE, "NOOR", _if_owed(
        "The transfer to reverse does not exist", "create it first or correct target_id, then use a new id.")
    REVERSED_TRANSFER_NOT_POSTED = 50, DEFINITE, "NOOR", (
        "The target moved nothing", "void a pending transfer instead, or reverse the transfer that posted it.")
    EXCEEDS_REVERSIBLE_AMOUNT = 51, STATE, "AM02", _if_owed(
        "All reversals together would exceed the transfer", "reverse at most what is left of it, under a new id.")
    IMPORTED_EVENT_TIMESTAMP_MUST_NOT_REGRESS = 52, DEFINITE, "DT01", (
        "The ledger has a later transfer or expiry, even without IMPORTED, or the time is in a closed period",
        "import in order of time, or else import into a new ledger.")
    IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_DEBIT_ACCOUNT = 53, DEFINITE, "DT01", (
        "The transfer is dated before its debit account was opened", "correct one of the two timestamps.")
    IMPORTED_EVENT_TIMESTAMP_MUST_POSTDATE_CREDIT_ACCOUNT = 54, DEFINITE, "DT01", (
        "The transfer is dated before its credit account was opened", "correct one of the two timestamps.")
    IMPORTED_EVENT_TIMEOUT_MUST_BE_ZERO = 55, DEFINITE, "DT01", (
        "Leave timeout_s 0", "an imported pending transfer never expires, so post or void it yourself.")
    DEBIT_ACCOUNT_FROZEN = 56, STATE, "AC06", _if_owed(
        "The debit account is frozen", "ask the operator to unfreeze it, then use a new id.")
    CREDIT_ACCOUNT_FROZEN = 57, STATE, "AC06", _if_owed(
        "The credit account is frozen", "ask the operator to unfreeze it, then use a new id.")
    DEBIT_ACCOUNT_ALREADY_CLOSED = 58, STATE, "AC04", _if_owed(
        "The debit account is closed", "use another one, or void the transfer that closed it, then use a new id.")
    CREDIT_ACCOUNT_ALREADY_CLOSED = 59, STATE, "AC04", _if_owed(
        "The credit account is closed", "use another one, or void the transfer that closed it, then use a new id.")
    OVERFLOWS_DEBITS_PENDING = 60, STATE, "AM12", _if_owed(
        "The debit account's pending debits would pass 2^63-1", "send less, or settle some first, under a new id.")
    OVERFLOWS_CREDITS_PENDING = 61, STATE, "AM12", _if_owed(
        "The credit account's pending credits would pass 2^63-1", "send less, or settle some first, under a new id.")
    OVERFLOWS_DEBITS_POSTED = 62, STATE, "AM12", (
        "The debit account's posted debits would pass 2^63-1", "send less, or go on with a new account.")
    OVERFLOWS_CREDITS_POSTED = 63, STATE, "AM12", (
        "The credit account's posted credits would pass 2^63-1", "send less, or go on with a new account.")
    OVERFLOWS_DEBITS = 64, STATE, "AM12", _if_owed(
        "The debit account's debits, pending and posted together, would pass 2^63-1", "send less under a new id.")
    OVERFLOWS_CREDITS = 65, STATE, "AM12", _if_owed(
        "The credit account's credits, pending and posted together, would pass 2^63-1", "send less under a new id.")
    OVERFLOWS_TIMEOUT = 66, DEFINITE, "DT01", (
        "The pending transfer would expire after the end of time (2^63-1 ns)",
        "give a shorter timeout_s, or 0 for never.")
    EXCEEDS_CREDITS = 67, STATE, "AM04", _if_owed(
        "The debit account has insufficient funds", "fund it or send less, under a new id.")
    EXCEEDS_DEBITS = 68, STATE, "AM14", _if_owed(
        "The credit account may not be credited beyond its debits", "send less, under a new id.")
    EXISTS_WITH_DIFFERENT_METADATA = 69, DEFINITE, "AM05", (
        "The id was used with different metadata", "look it up, and use a new id if you mean another payment.")
    METADATA_INVALID = 70, DEFINITE, None, _METADATA_LIMITS
    MAKER_ONLY_TRANSFER_MUST_BE_PENDING = 71, DEFINITE, None, ("Add PENDING to MAKER_ONLY", "it applies only to holds.")
    TARGET_NOT_PERMITTED = 72, STATE, "AG01", _if_owed(
        "The target is another caller's MAKER_ONLY hold, or your token may not act on it",
        "have its creator send this, under a new id.")
    # Only transactions get the following results.
    ID_BELONGS_TO_A_TRANSFER = 73, DEFINITE, "AM05", (
        "A transfer, or a leg of another transaction, has this id",
        "look it up, and use a new id if you mean another payment.")
    EXISTS_WITH_DIFFERENT_LEGS = 74, DEFINITE, "AM05", (
        "The id belongs to a transaction with different legs", "look it up, and use a new id if you mean another one.")
    EXISTS_WITH_DIFFERENT_CONDITIONS = 75, DEFINITE, "AM05", (
        "The id belongs to a transaction with different conditions",
        "look it up, and use a new id if you mean another one.")
    LEGS_INVALID = 76, DEFINITE, None, (
        "Give 1 to 256 legs that are neither LINKED nor IMPORTED and have the same value_date, or no legs and the id "
        "of a transaction in `reverses`.")
    LEG_ID_TAKEN = 77, DEFINITE, "AM05", (
        "The id of the leg is in use, or was refused before",
        "look it up, and use new ids if you mean another payment.")
    REVERSED_TRANSACTION_NOT_FOUND = 78, STATE, "NOOR", _if_owed(
        "The transaction to reverse does not exist", "correct `reverses`, then use a new id.")
    CONDITION_INVALID = 79, DEFINITE, None, (
        "Give at most 16 conditions, each with an account id and a balance_min, a balance_max or both. The balance_min "
        "may not exceed the balance_max.")
    CONDITION_ACCOUNT_NOT_FOUND = 80, STATE, "AC01", _if_owed(
        "The account of the condition does not exist", "create it or correct it, then use a new id.")
    CONDITION_NOT_MET = 81, STATE, "AM14", _if_owed(
        "After the legs, a balance would be outside the bounds of its condition", "try again later under a new id.")
    # Only items with a value date, ADJUST or FORCED get the following results.
    EXISTS_WITH_DIFFERENT_VALUE_DATE = 82, DEFINITE, "AM05", _id_taken("a different value_date")
    VALUE_DATE_OUT_OF_RANGE = 83, STATE, "DT01", _if_owed(
        "The value_date is in the future, before 1970-01-02, or before that of the transfer being reversed",
        "use a new id.")
    PERIOD_CLOSED = 84, DEFINITE, "DT01", (
        "The value_date is in a closed period, whose figures never change", "give a later date, or none for today.")
    TOTAL_BELOW_CAPTURED = 85, DEFINITE, "AM09", (
        "The new total of a hold includes its captures",
        "give at least the captured amount, or void the hold and refund the captures.")
    # An account is closed permanently by a FORCED post of the hold that closed it. Only that post gets this result.
    ACCOUNT_NOT_EMPTY = 86, STATE, None, (
        "An account can be permanently closed only if it has neither a balance nor other holds",
        "void its holds, settle it, and close it again under new ids.")


class OperatorResult(Result):
    """The result of a request to change an account."""

    DONE = 0, OK, None, ("Done", "the account is as asked.")
    ACCOUNT_NOT_FOUND = 1, STATE, "AC01", ("The account does not exist", "correct the id.")
    OVERDRAFT_LIMIT_INVALID = 2, DEFINITE, "AM12", (
        "Give an overdraft_limit from 0 to 2^63-1, to an account with DEBITS_MUST_NOT_EXCEED_CREDITS.")
    OVERDRAFT_LIMIT_BELOW_USE = 3, STATE, "AM14", (
        "The account is already overdrawn by more than the new limit",
        "give a higher overdraft_limit, fund it first, or add force (--force, FORCE_OVERDRAFT_LIMIT).")
    METADATA_INVALID = 4, DEFINITE, None, _METADATA_LIMITS
    EXISTS = 5, OK, None, (
        "Already done", "the same freeze or unfreeze took effect earlier. The account may have changed since.")
    EXISTS_WITH_DIFFERENT_FIELDS = 6, DEFINITE, "AM05", (
        "The account has a different freeze or unfreeze with this id", "use another id if you mean a new one.")


class AccessResult(Result):
    """The result of a request to change the access list."""

    DONE = 0, OK, None, ("Done", "the list is as asked.")
    NAME_TAKEN = 1, DEFINITE, None, ("Somebody has or had access under this name", "choose another one.")


class SettingResult(Result):
    """The result of a request to change a setting."""

    DONE = 0, OK, None, ("Done", "the setting has this value.")
    CONFLICT = 1, DEFINITE, None, ("The setting does not have the expected value", "read it again.")
    NO_ROOM = 2, DEFINITE, None, "The setting has more than 4,096 bytes, or there are 4,096 of its kind already."
    INVALID = 3, DEFINITE, None, "Give a day from 1970-01-02 on, or an offset of at most 14 hours from UTC."
    DAY_NOT_OVER = 4, STATE, None, ("Only a day that is over can be closed", "give an earlier one, or wait.")
    PERIOD_CLOSED = 5, DEFINITE, None, (
        "That would change a closed period, which is never reopened", "close only later days, and keep the day offset.")


# fmt: on

# The rules compare with this for every transfer, and reading a member of an enum is slow.
CREATED: Final = CreateTransferResult.CREATED


class MovedLeg(Struct, frozen=True, array_like=True, gc=False):
    """The effect of one leg of a transaction. `amount` is what the leg moved, reserved or released, in minor units."""

    id: str
    debit_account: str
    credit_account: str
    amount: int


class AccountBalances(Struct, frozen=True, array_like=True, gc=False):
    """The balances of an account right after a transaction."""

    account_id: str
    debits_pending: int
    debits_posted: int
    credits_pending: int
    credits_posted: int

    @property
    def balance(self) -> int:
        """Return posted credits minus posted debits."""
        return self.credits_posted - self.debits_posted


class Receipt(Struct, frozen=True, array_like=True, gc=False):
    """The outcome of a transaction. A retry always gets the same receipt.

    timestamp: when the transaction took effect, or 0 if it was refused.
    balances: the balances of the legs' accounts, in order of first appearance, debit before credit.
    reason: the number of the CreateTransferResult that first refused the transaction. It is 0 if the transaction took
    effect, or if an older release refused its id.
    leg, condition: the index of the leg or condition that caused the refusal, if any.
    """

    timestamp: int = 0
    legs: tuple[MovedLeg, ...] = ()
    balances: tuple[AccountBalances, ...] = ()
    reason: int = 0
    leg: int | None = None
    condition: int | None = None


_CONDITION_RESULTS: Final = (
    CreateTransferResult.CONDITION_INVALID,
    CreateTransferResult.CONDITION_ACCOUNT_NOT_FOUND,
    CreateTransferResult.CONDITION_NOT_MET,
)


class Refusal(Struct, frozen=True, array_like=True, gc=False):
    """The stored reason why a transfer or transaction id was refused and can never be used again.

    Ids that failed before command version 4 have the default values.
    """

    # The number of the CreateTransferResult that the caller was given.
    result: int = 0
    # The number, counted from 1, of the transaction's leg or condition that failed, or 0.
    place: int = 0
    # The name of the caller whose request was refused.
    caller: str = ""

    def receipt(self) -> Receipt:
        """Return the receipt of a transaction that was refused for this reason."""
        index = self.place - 1 if self.place else None
        if self.result in _CONDITION_RESULTS:
            return Receipt(reason=self.result, condition=index)
        return Receipt(reason=self.result, leg=index)


# Stands for a refusal whose reason was not recorded.
NO_REFUSAL: Final = Refusal()
