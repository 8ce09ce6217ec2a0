"""Parses and formats single ISO 20022 values, such as ids, accounts, amounts and times.

Each `read_…` function takes the parsed fields and an XML path, and raises MessageError for an invalid value.

Errors carry ISO 20022's reason codes: FF01 (invalid format), CH21 (a required element is missing), AC01 (wrong account
number), AM03 (currency), AM12 (invalid amount) and DT01 (invalid date).
"""

import datetime
import re
import string
from typing import Final, NoReturn
lazy from fractions import Fraction

from raftpay.model import Transfer, TransferRecord, money
from raftpay.model.file_records import digest
from raftpay.support.times import utc_text
lazy from raftpay.payment_files.iso20022.xml_parser import Fields, MessageError, agent_paths

# The limits of the ISO 20022 schemas.
ID_LENGTH_MAX: Final = 35
ACCOUNT_LENGTH_MAX: Final = 34
AMOUNT_DIGITS_MAX: Final = 18
# Senders write this placeholder for an id that they do not have.
NOT_PROVIDED: Final = "NOTPROVIDED"
# ISO 20022 values are stored in a transfer's metadata under these keys.
END_TO_END_ID: Final = "end_to_end_id"
UETR: Final = "uetr"
RETURN_REASON: Final = "return_reason"
REFERENCE_CONTINUED: Final = "reference_continued"
ORIGINAL_MESSAGE_ID: Final = "original_message_id"
# Only a return without an RtrId has this key, with the MsgId of its pacs.004.
RETURN_MESSAGE_ID: Final = "return_message_id"
# A payment of a pain.001 has its execution date, and a mark if its EndToEndId is a name, a counter or shared by all.
DAY: Final = "execution_date"
GENERIC_ID: Final = "generic_end_to_end_id"
# It has a hash of its ultimate debtor, ultimate creditor and execution time, if it names any of them.
DETAILS: Final = "details_hash"
# The end of the id of the record which says that a message is complete.
DONE: Final = ":done"

# A UETR, which identifies a payment across banks, must be a UUID of version 4 in lower case.
UUID4: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_IBAN: Final = re.compile(r"[A-Z]{2}[0-9]{2}[a-zA-Z0-9]{1,30}")
# Matches an account id that is no IBAN: printable ASCII without spaces, such as "shop:17".
_OTHER_ACCOUNT: Final = re.compile(rf"[!-~]{{1,{ACCOUNT_LENGTH_MAX}}}")
# For an IBAN's check digits, A counts as 10, B as 11, and so on.
_LETTERS_AS_DIGITS: Final = {ord(each): str(int(each, 36)) for each in string.ascii_letters + string.digits}
# Matches 12.50, +12, 12. or .5. The groups are the digits before and after the point.
_DECIMAL: Final = re.compile(r"\+?(?=\.?[0-9])([0-9]{0,40})(?:\.([0-9]{0,40}))?")
# Matches 2026-12-31, 2026-12-31+01:00 or 2026-12-31T09:30:00Z. Group 1 is the date, and group 2 the time with its
# offset. The offset of a date without a time is dropped.
_DATE: Final = re.compile(r"([0-9]{4}-[0-9]{2}-[0-9]{2})(?:(T[0-9:.]+(?:Z|[+-][0-9:]+)?)|Z|[+-][0-9]{2}:[0-9]{2})?")
# Finds the characters that XML must escape or cannot carry, and those that a terminal would obey.
_SPECIAL: Final = re.compile('[&<>"\x00-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]')
_ESCAPED: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&quot;"} | {
    chr(code): f"&#{code};" for code in (*b"\t\n\r", *range(0x7F, 0xA0))
}


def refuse(code: str, fields: Fields, path: str, expected: str) -> NoReturn:
    """Raise MessageError with the reason `code`, and say what the message has at `path` and what was expected."""
    absence = "empty" if path in fields else "missing"
    shown = repr(fields[path][:50]) if fields.get(path) else absence
    raise MessageError(code, f"{path} is {shown}: expected {expected}")


def read_id(fields: Fields, path: str, *, is_required: bool = False) -> str:
    """Return the id at `path`, checking its length. Return "" if an optional id is missing."""
    value = fields.get(path, "")
    if len(value) > ID_LENGTH_MAX or (is_required and not value):
        refuse("FF01" if value else "CH21", fields, path, f"1 to {ID_LENGTH_MAX} characters")
    return value


def own_id(payment: Transfer | TransferRecord) -> str:
    """Return the payment's EndToEndId if nothing shows that other payments may have it too, or else ""."""
    metadata = payment.metadata or {}
    return "" if GENERIC_ID in metadata else metadata.get(END_TO_END_ID, "")


def full_text(payment: Transfer | TransferRecord) -> str:
    return payment.reference + (payment.metadata or {}).get(REFERENCE_CONTINUED, "")


def read_uetr(fields: Fields, path: str) -> str:
    """Return the UETR (a payment's UUID) at `path` in lower case, or "" if there is none."""
    uetr = fields.get(path, "").lower()
    if uetr and not UUID4.fullmatch(uetr):
        refuse("FF01", fields, path, "a UUID of version 4")
    return uetr


def read_agent(fields: Fields, *elements: str) -> str:
    """Return the identifier of the bank in the first of the XML `elements` that has one, or "" if none has.

    A BIC of 8 characters is padded with XXX, because both forms name the same head office.
    """
    paths = (path for element in elements for path in agent_paths(element))
    path = next((path for path in paths if fields.get(path)), "")
    return fields[path].ljust(11, "X") if path.endswith("BICFI") else fields.get(path, "")


def is_iban(text: str) -> bool:
    """Return whether the text has the form of an IBAN and correct ISO 13616 check digits."""
    # With its first four characters moved to the end and read as a number, an IBAN leaves 1 when divided by 97.
    return bool(_IBAN.fullmatch(text)) and int((text[4:] + text[:4]).translate(_LETTERS_AS_DIGITS)) % 97 == 1


def read_account(fields: Fields, element: str) -> str:
    """Return the IBAN or other id of the account in the XML `element`, which is used unchanged as its ledger id."""
    iban = f"{element}/Id/IBAN"
    other = f"{element}/Id/Othr/Id"
    if iban in fields:
        if other in fields:
            refuse("FF01", fields, other, "either that or an IBAN")
        if not is_iban(fields[iban]):
            refuse("AC01", fields, iban, "an IBAN with the right check digits, without spaces")
        return fields[iban]
    if other not in fields:
        refuse("CH21", fields, element, "an IBAN or Othr/Id")
    if not _OTHER_ACCOUNT.fullmatch(fields[other]):
        refuse("AC01", fields, other, f"1 to {ACCOUNT_LENGTH_MAX} printable ASCII characters without spaces")
    return fields[other]


def read_amount(fields: Fields, path: str) -> tuple[int, str]:
    """Return the amount at `path` in minor units, and its currency. Trailing zeros are allowed: 18.150 EUR is 18.15."""
    match = _DECIMAL.fullmatch(fields.get(path, ""))
    if match is None:
        refuse("AM12", fields, path, "an amount like 1234.50")
    currency = fields.get(path + "@Ccy", "")
    places = money.EXPONENTS.get(currency)
    if places is None:
        refuse("AM03", fields, path + "@Ccy", "an ISO 4217 currency such as EUR")
    decimals = (match[2] or "").rstrip("0")
    if len(decimals) > places:
        refuse("AM12", fields, path, f"at most {places} decimals in {currency}")
    amount = int(f"0{match[1]}{decimals.ljust(places, '0')}")
    if amount >= 10**AMOUNT_DIGITS_MAX:
        refuse("AM12", fields, path, f"at most {AMOUNT_DIGITS_MAX} digits")
    return amount, currency


def read_number(fields: Fields, path: str) -> Fraction | None:
    """Return a count or a control sum as an exact fraction, or None if the value is not a number."""
    return Fraction(fields[path]) if _DECIMAL.fullmatch(fields.get(path, "")) else None


def read_time(fields: Fields, path: str, zone: datetime.tzinfo) -> datetime.datetime:
    """Parse the time or date at `path`. A date means the start of that day. `zone` is the default time zone."""
    match = _DATE.fullmatch(fields.get(path, ""))
    written = match[1] + (match[2] or "") if match else ""
    try:
        time = datetime.datetime.fromisoformat(written)
        return time.replace(tzinfo=time.tzinfo or zone)
    except ValueError:
        refuse("DT01", fields, path, "a date like 2026-12-31, or a time like 2026-12-31T09:30:00")


def text(value: str, length_max: int = ID_LENGTH_MAX) -> str:
    """Truncate and escape a string for use in an XML element. Characters that XML cannot carry become U+FFFD."""
    return _SPECIAL.sub(lambda match: _ESCAPED.get(match[0], "\ufffd"), value[:length_max])


def optional(element: str, value: str, length_max: int = ID_LENGTH_MAX) -> str:
    """Return an XML element with this value, or "" if the value is empty, since ISO 20022 allows no empty text."""
    return f"<{element}>{text(value, length_max)}</{element}>" if value else ""


def short_id(ledger_id: str) -> str:
    """Fit a ledger id into 34 characters: keep it if it is short, drop the hyphens of a UUID, or else hash it."""
    # The result serves as an account's id and as a payment's reference, so the lower of their two limits applies.
    if len(ledger_id) <= ACCOUNT_LENGTH_MAX:
        return ledger_id
    return ledger_id.replace("-", "") if _UUID.fullmatch(ledger_id) else digest(ledger_id)


def account_id(account: str) -> str:
    """Return the XML Id element for an account, as an IBAN if the account's id is one."""
    if is_iban(account):
        return f"<Id><IBAN>{account}</IBAN></Id>"
    return f"<Id><Othr><Id>{text(short_id(account))}</Id></Othr></Id>"


def time_text(time_ns: int) -> str:
    """Format a time in UTC to the second, like 2026-12-31T09:30:00Z."""
    return utc_text(time_ns, "T") + "Z"


def document_start(name: str) -> str:
    """Return the XML declaration and the opening Document tag for the message type `name`."""
    return f'<?xml version="1.0" encoding="UTF-8"?>\n<Document xmlns="urn:iso:std:iso:20022:tech:xsd:{name}">\n'
