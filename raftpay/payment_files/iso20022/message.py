"""Validates an ISO 20022 message and turns its payments into transfers.

A pain.001 is a customer's *order*. Its payments are grouped in *blocks* (PmtInf), each with one debtor account and one
execution date. A pacs.008 has credit transfers between banks, and a pacs.004 *returns* earlier payments. The sender
identifies a message by its MsgId, and a payment by an EndToEndId, a TxId or a UETR, which is a UUID.

Any error refuses the whole message, so callers must read it to the end before paying. The transfers' ids are derived
from the message alone, so they are the same on every machine and through every gateway:

    pain.001    iso:ACCOUNT:DIGEST:N    its first debtor account, the digest of its MsgId, the payment's number
    pacs.008    the UETR, or else tx:DIGEST of the debtor's bank and TxId
    pacs.004    return:DIGEST of the original payment and RtrId

A pain.001's own payment ids are not used, because programs repeat EndToEndIds and generate new UETRs at each export.
duplicates.py compares its payments with earlier ones instead.

Until `submission.send` removes them, a transfer carries ids of claims.py in `target_id`, and its expiry in `timestamp`.

Errors carry ISO 20022's reason codes: FF01 (invalid format), CH21 (a required element is missing), AM03 (currency),
AM10 (control sum), AM18 (number of payments) and DT01 (date).
"""

import datetime
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from hashlib import blake2b
from typing import BinaryIO, Final, NamedTuple

from msgspec.structs import replace

from raftpay.errors import ConfigError
from raftpay.model import REFERENCE_LENGTH_MAX, TIME_MAX, Transfer, TransferFlag, money
from raftpay.model.file_records import ISO_PREFIX, digest
from raftpay.model.protocol import LedgerClock
from raftpay.model.types import METADATA_VALUE_LENGTH_MAX
from raftpay.payment_files.ids import SeenIds
from raftpay.payment_files.iso20022 import values
from raftpay.payment_files.iso20022.claims import claim_id, claim_key, occurrence_key
from raftpay.payment_files.iso20022.values import read_account, read_agent, read_amount, read_id, read_uetr, refuse
from raftpay.payment_files.iso20022.xml_parser import (
    ORDER,
    REMITTANCE,
    RETURN,
    Fields,
    MessageError,
    MessageLayout,
    MessageParser,
    MessagePart,
)
from raftpay.payment_files.options import due_clock

# The most payments in one message. A payment's number is part of its id, which has room for eight digits.
PAYMENTS_MAX: Final = 99_999_999
# A pain.001's MsgId is recorded once for each debtor account, up to this many, so that the records fit in one request.
DEBTORS_MAX: Final = 1000
TX_PREFIX: Final = "tx:"
# A payment's date may lie at most this long before the message's creation time.
_LATE_MAX: Final = datetime.timedelta(days=366)
# German banks and their customers write this date for "as soon as possible".
_AT_ONCE: Final = "1999-01-01"
# The length of a date such as 2026-12-31, with which a time begins too.
_DATE_LENGTH: Final = 10
# The XML paths of the expiry time of the whole message, and of one payment.
_EXPIRY_OF_ALL: Final = "GrpHdr/XpryDtTm"
_EXPIRY: Final = "AddtlDtTm/XpryDtTm"
# This element holds only a time of day, which applies on the settlement date.
_REJECT_TIME: Final = "SttlmTmReq/RjctTm"


class PaymentIdentifiers(NamedTuple):
    """The identifiers of one payment, which the status report repeats to the sender."""

    # The id of the payment's transfer in the ledger.
    id: str
    # The number of the payment's PmtInf block, or 0 if the message has no blocks.
    block: int
    block_id: str
    instruction_id: str
    end_to_end_id: str
    transaction_id: str
    uetr: str
    # The payment's execution date if that is still in the future, or else "".
    due: str


@dataclass(slots=True)
class _Tally:
    """Counts the payments of a block or a message, and sums their minor units by currency."""

    count: int = 0
    sums: Counter[str] = field(default_factory=Counter)

    def check(self, fields: Fields, *, count: str, total: str) -> None:
        """Raise MessageError if the count or the control sum declared at these XML paths differs from the payments.

        A path that the message lacks, such as "", is not checked. A control sum adds up the amounts regardless of their
        currencies.
        """
        if count in fields and values.read_number(fields, count) != self.count:
            refuse("AM18", fields, count, f"the number of payments, {self.count}")
        exact = sum(Fraction(minor, 10 ** money.EXPONENTS[currency]) for currency, minor in self.sums.items())
        if total in fields and values.read_number(fields, total) != exact:
            shown = sum(Decimal(money.format(minor, currency)) for currency, minor in self.sums.items())
            refuse("AM10", fields, total, f"the sum of the amounts, {shown}")


def message_digest(kind: str, message_id: str) -> str:
    """Return the 16-digit hash that represents a MsgId within ledger ids."""
    return digest(f"{kind} {message_id}")[:16]


class IsoMessage:
    """Parses and validates one ISO 20022 message. Call `read` once; the attributes are complete when it has ended.

    `clock` gives the current time, which decides whether a payment is due, and the time zone of dates.
    """

    def __init__(self, clock: LedgerClock) -> None:
        self.clock = clock
        self.parser = MessageParser()
        # The first DEBTORS_MAX accounts that the message debits. The dict serves as an ordered set.
        self.debtors: dict[str, None] = {}
        # The first DEBTORS_MAX payment returns of a pacs.004 message. They are kept to look up the accounts they debit.
        self.returns: list[Transfer] = []
        # The numbers of the payments that are to be made although they are doubtful. `declare_owed` sets them.
        self.owed = set[int]()
        # The sum of the hashes of a pain.001's claims, which depends on every payment's date but not on their order.
        self.claim_sum = 0
        # The ids under which the ledger records the message's MsgId.
        self.record_ids: list[str] = []
        # The earliest and the latest execution date of a pain.001, like 2026-12-31, or "" for other messages.
        self.first_day = self.day = ""
        self._now = clock.now
        self._zone = clock.zone
        # The time zone in which a date is read to decide whether it has come.
        # It differs from `_zone` only if the ledger has no time zone set. It is then UTC or this machine's, whichever
        # reaches a new day first.
        self._due_zone = due_clock(clock).zone
        # The message's creation time, its NbOfTxs and the hash of its MsgId. `_read_header` sets them.
        self._created = self._now
        self._stated_count = 0
        self._digest = ""
        # A running hash of the payments, to recognise a resent message. Dates and a pain.001's UETRs are left out.
        self._content = blake2b(digest_size=16)
        # The sum of a hash of each payment of a pain.001. Unlike `_content`, it ignores the MsgId and their order.
        self._payment_hash_sum = 0
        # The first EndToEndId, which others may share, and how often each payment that may recur has occurred.
        self._first_end_to_end_id = ""
        self._occurrences = Counter[str]()
        self._message_tally = _Tally()
        self._block_tally = _Tally()
        self._block_number = 0
        # The current PmtInf block's id, debtor account, future due date and execution date.
        self._block_values = ("", "", "", "")
        self._repeats = _Repeats()

    @property
    def id(self) -> str:
        return self.parser.header.get("GrpHdr/MsgId", "")

    @property
    def count(self) -> int:
        return self._message_tally.count

    @property
    def content(self) -> str:
        """A hash of the payments read so far, which tells a resent message from another one with the same MsgId."""
        return self._content.hexdigest()

    @property
    def has_shared_id(self) -> bool:
        return self._repeats.is_shared

    @property
    def order_record_id(self) -> str:
        """The id under which a pain.001's payments and latest date are recorded, whatever its MsgId."""
        return f"{ISO_PREFIX}{min(self.debtors)}:{digest(f'payments {self._payment_hash_sum} {self.day} 0')[:16]}"

    def declare_owed(self, text: str) -> None:
        """Set `owed` from a list such as "3,7-9", once the message is read. Raises ConfigError for an invalid one."""
        for part in text.split(",") if text else ():
            match = re.fullmatch("([0-9]{1,8})(?:-([0-9]{1,8}))?", part.strip())
            numbers = range(int(match[1]), int(match[2] or match[1]) + 1) if match else ()
            if not numbers or numbers[0] < 1 or numbers[-1] > self.count or self.layout.kind != ORDER:
                expected = f"numbers of a pain.001's payments from 1 to {self.count}, like 3,7-9"
                raise ConfigError(f"`owed` has {part[:40]!r}, and nothing was sent now: expected {expected}")
            self.owed.update(numbers)

    @property
    def layout(self) -> MessageLayout:
        assert self.parser.layout is not None, "it is known before the first part"
        return self.parser.layout

    def read(self, file: BinaryIO) -> Iterator[tuple[Transfer, PaymentIdentifiers]]:
        """Yield each payment's transfer and identifiers. Raises MessageError, possibly after the last payment."""
        yield from self._read_payments(file)
        self._check_totals()
        if self._repeats.seen.is_repeated():
            # `_Repeats` keeps only hashes. Read the message again, to confirm the repetition and name its payments.
            file.seek(0)
            _refuse_repeated(self.layout.kind, IsoMessage(self.clock)._read_payments(file))

    def _read_payments(self, file: BinaryIO) -> Iterator[tuple[Transfer, PaymentIdentifiers]]:
        for part in self.parser.parts(file):
            if not self._digest:
                self._read_header()
            try:
                if part.payment is None:
                    self._end_block(part)
                else:
                    yield self._read_payment(part.block, part.payment)
            except MessageError as error:
                what = "the PmtInf" if part.payment is None else f"payment {self.count + 1}"
                raise MessageError(error.code, f"{what} at line {part.line}: {error}") from None

    def _read_header(self) -> None:
        header = self.parser.header
        self._digest = message_digest(self.layout.kind, read_id(header, "GrpHdr/MsgId", is_required=True))
        self._created = values.read_time(header, "GrpHdr/CreDtTm", self._zone)
        if "GrpHdr/NbOfTxs" not in header:
            refuse("AM18", header, "GrpHdr/NbOfTxs", "the number of payments")
        self._stated_count = int(values.read_number(header, "GrpHdr/NbOfTxs") or 0)

    def _check_totals(self) -> None:
        """Raise MessageError if there is no payment, or if the header's count or sums differ from the payments."""
        header = self.parser.header
        total = self.layout.total
        if not self.count:
            raise MessageError("FF01", f"it has no payment: expected at least one {self.layout.payment_element}")
        self._message_tally.check(header, count="GrpHdr/NbOfTxs", total="GrpHdr/CtrlSum")
        if total in header:
            self._message_tally.check(header, count="", total=total)
            if [header.get(total + "@Ccy")] != list(self._message_tally.sums):
                refuse("AM03", header, total + "@Ccy", "the currency of every payment")

    def _end_block(self, part: MessagePart) -> None:
        if not self._block_tally.count:
            raise MessageError("FF01", "it has no payment: expected at least one CdtTrfTxInf")
        if "NbOfTxs" in part.block or "CtrlSum" in part.block:
            self._block_tally.check(part.block, count="NbOfTxs", total="CtrlSum")
        self._block_tally = _Tally()

    def _read_payment(self, block: Fields, fields: Fields) -> tuple[Transfer, PaymentIdentifiers]:
        """Convert one payment of any type of message, and add it to the tallies, the hash and the check for repeats."""
        kind = self.layout.kind
        if self.count == PAYMENTS_MAX:
            raise MessageError("AM18", f"a message may have {PAYMENTS_MAX:,} payments: split it")
        if "Amt/EqvtAmt/Amt" in fields:
            raise MessageError("AM03", "it has an EqvtAmt, and raftpay does not exchange currencies: expected InstdAmt")
        amount, currency = read_amount(fields, self.layout.amount)
        if kind == ORDER:
            transfer, identifiers = self._read_order(block, fields, amount, currency)
        elif kind == RETURN:
            transfer, identifiers = self._read_return(fields, amount, currency)
            if len(self.returns) < DEBTORS_MAX:
                self.returns.append(transfer)
        else:
            transfer, identifiers = self._read_transfer(fields, amount, currency)
        if kind != ORDER and (expires_at := self._expiry(fields)):
            transfer = replace(transfer, timestamp=expires_at)
        for tally in (self._message_tally, self._block_tally):
            tally.count += 1
            tally.sums[currency] += amount
        # The fields are joined with NUL, which XML cannot contain, so different payments never give the same string.
        content = f"{transfer.debit_account}\0{transfer.credit_account}\0{amount}\0{currency}\0{transfer.reference}\0"
        self._content.update(f"{transfer.id}\0{content}{identifiers.end_to_end_id}\0".encode())
        if kind == ORDER:
            payment_hash = blake2b(f"{content}{identifiers.end_to_end_id}".encode(), digest_size=16)
            self._payment_hash_sum += int.from_bytes(payment_hash.digest())
        # Only in a pain.001 may different payments share an identifier. In other messages it is the transfer's id, so
        # the content is left out, and any repetition counts.
        self._repeats.see(_identity(kind, transfer, identifiers), content if kind == ORDER else "")
        return transfer, identifiers

    def _read_order(
        self, block: Fields, fields: Fields, amount: int, currency: str
    ) -> tuple[Transfer, PaymentIdentifiers]:
        """Convert a payment of a pain.001."""
        if not self._block_tally.count:
            self._begin_block(block)
        block_id, debtor, due, day = self._block_values
        if block.get("DbtrAcct/Ccy", currency) != currency:
            refuse("AM03", fields, "Amt/InstdAmt@Ccy", f"that of the debtor account, {block['DbtrAcct/Ccy'][:3]}")
        payment_id = f"{self.record_ids[0]}:{self.count + 1}"
        identifiers = PaymentIdentifiers(payment_id, self._block_number, block_id, *_payment_ids(fields), due)
        transfer = _credit_transfer(identifiers, debtor, fields, amount, currency)
        end_to_end_id, metadata = identifiers.end_to_end_id, (transfer.metadata or {}) | {values.DAY: day}
        if self._is_generic(end_to_end_id, fields.get("Cdtr/Nm", "")):
            metadata[values.GENERIC_ID] = "true"
        if details := [pair for pair in (block | fields).items() if pair[0].startswith(("Ultmt", "ReqdExctnDt/DtTm"))]:
            metadata[values.DETAILS] = digest("\0".join(map(" ".join, sorted(details))))
        key = claim_key(transfer, end_to_end_id, day)
        if end_to_end_id != values.NOT_PROVIDED:
            self._first_end_to_end_id = self._first_end_to_end_id or end_to_end_id
        if values.GENERIC_ID in metadata or end_to_end_id in (values.NOT_PROVIDED, self._first_end_to_end_id):
            # Equal payments of one message are all meant, so each gets a claim of its own.
            self._occurrences[debtor + key] += 1
            key = occurrence_key(key, self._occurrences[debtor + key])
        self.claim_sum += int(key, 16)
        return replace(transfer, target_id=claim_id(transfer, key), metadata=metadata), identifiers

    def _is_generic(self, end_to_end_id: str, payee: str) -> bool:
        """Return whether the id is the payee's name, counts the payments from 1, or is NOTPROVIDED in another case."""
        if end_to_end_id.isdecimal():
            return int(end_to_end_id) <= self._stated_count
        generic = (payee[: values.ID_LENGTH_MAX].strip().upper(), values.NOT_PROVIDED)
        return end_to_end_id != values.NOT_PROVIDED and end_to_end_id.upper() in generic

    def _begin_block(self, block: Fields) -> None:
        """Read the values that all payments of a pain.001's block share."""
        # TRA is a credit transfer for which the debtor also asks for an advice. The third method, CHK, is a cheque.
        if block.get("PmtMtd") not in ("TRF", "TRA"):
            refuse("FF01", block, "PmtMtd", "TRF, a credit transfer")
        debtor = read_account(block, "DbtrAcct")
        # Since version 8, the execution date is in a child element, as a date or as a time.
        date_path = next((path for path in ("ReqdExctnDt/Dt", "ReqdExctnDt/DtTm") if path in block), "ReqdExctnDt")
        block_id, due = read_id(block, "PmtInfId", is_required=True), self._future_date(block, date_path)
        day = self.parser.header["GrpHdr/CreDtTm"] if block[date_path].startswith(_AT_ONCE) else block[date_path]
        self._block_values = (block_id, debtor, due, day[:_DATE_LENGTH])
        self.day = max(self.day, day[:_DATE_LENGTH])
        self.first_day = min(self.first_day or self.day, day[:_DATE_LENGTH])
        self._block_number += 1
        if self._try_add_debtor(debtor):
            # Record the MsgId under each debtor account. Payment ids contain the first debtor, so a resent message
            # without its first block gets new ids, and only these records stop it from paying again.
            self.record_ids.append(f"{ISO_PREFIX}{debtor}:{self._digest}")

    def _read_transfer(self, fields: Fields, amount: int, currency: str) -> tuple[Transfer, PaymentIdentifiers]:
        """Convert a payment of a pacs.008."""
        debtor = read_account(fields, "DbtrAcct")
        ids = _, _, transaction_id, uetr = _payment_ids(fields)
        payment_id = uetr or _id_from_bank(read_agent(fields, "DbtrAgt"), transaction_id)
        if not payment_id:
            raise MessageError("CH21", "nothing identifies it: expected a UETR, or a TxId and a DbtrAgt")
        # Record the MsgId only under the first debtor account. Unlike in a pain.001, a payment keeps its id in any
        # message, so that id stops it from being paid again.
        if self._try_add_debtor(debtor) and not self.record_ids:
            self.record_ids.append(f"{ISO_PREFIX}{debtor}:{self._digest}")
        identifiers = PaymentIdentifiers(payment_id, 0, "", *ids, self._settlement_due(fields))
        return _credit_transfer(identifiers, debtor, fields, amount, currency), identifiers

    def _read_return(self, fields: Fields, amount: int, currency: str) -> tuple[Transfer, PaymentIdentifiers]:
        """Convert a return of a pacs.004 into a reversal, whose target is the original payment's transfer."""
        header = self.parser.header
        uetr = read_uetr(fields, "OrgnlUETR")
        end_to_end_id = read_id(fields, "OrgnlEndToEndId")
        message_id = read_id(fields, "OrgnlGrpInf/OrgnlMsgId") or read_id(header, "OrgnlGrpInf/OrgnlMsgId")
        bank = read_agent(fields, "OrgnlTxRef/DbtrAgt", "RtrChain/CdtrAgt", "InstdAgt")
        target = uetr or _id_from_bank(bank or read_agent(header, "GrpHdr/InstdAgt"), read_id(fields, "OrgnlTxId"))
        if not (target or (message_id and end_to_end_id)):
            raise MessageError(
                "CH21",
                "nothing identifies the original payment: expected OrgnlUETR, or OrgnlTxId and the debtor's bank, or "
                "OrgnlMsgId and OrgnlEndToEndId",
            )
        # Without an id for the original payment, use a placeholder. submission.py then finds it by its metadata.
        target = target or "order:" + digest(f"{message_id}\0{end_to_end_id}")
        if not self.record_ids:
            # A pacs.004 names no debtor account, so the account's part of the record's id stays empty. To keep equal
            # MsgIds of different senders apart, the digest covers the sending bank, or else the first return's target.
            sender = read_agent(header, "GrpHdr/InstgAgt") or target
            self.record_ids.append(f"{ISO_PREFIX}:{message_digest(RETURN, f'{sender} {self.id}')}")
        return_id = read_id(fields, "RtrId")
        ids = read_id(fields, "OrgnlInstrId"), end_to_end_id, return_id, uetr
        identifiers = PaymentIdentifiers(
            "return:" + digest(f"{target} {return_id}"), 0, "", *ids, self._settlement_due(fields)
        )
        metadata = _metadata(identifiers)
        if message_id:
            metadata[values.ORIGINAL_MESSAGE_ID] = message_id
        if not return_id:
            metadata[values.RETURN_MESSAGE_ID] = self.id
        if reason := fields.get("RtrRsnInf/Rsn/Cd"):
            metadata[values.RETURN_REASON] = reason[:4]
        reference = fields.get("RtrRsnInf/AddtlInf", "")[:REFERENCE_LENGTH_MAX]
        reversal = Transfer(identifiers.id, "", "", amount, flags=int(TransferFlag.REVERSAL), target_id=target)
        return replace(reversal, reference=reference, currency=currency, metadata=metadata or None), identifiers

    def _try_add_debtor(self, debtor: str) -> bool:
        """Add an account to `debtors`. Return False if it is there already, or if there is no room."""
        if debtor in self.debtors or len(self.debtors) == DEBTORS_MAX:
            return False
        self.debtors[debtor] = None
        return True

    def _expiry(self, fields: Fields) -> int:
        """Return the earliest time at which the payment lapses, in nanoseconds since the epoch; 0 if it never does."""
        header = self.parser.header
        given = {path: part[path] for part, path in ((header, _EXPIRY_OF_ALL), (fields, _EXPIRY)) if path in part}
        if _REJECT_TIME in fields:
            day = fields.get("IntrBkSttlmDt") or header.get("GrpHdr/IntrBkSttlmDt") or header["GrpHdr/CreDtTm"]
            given[_REJECT_TIME] = f"{day[:_DATE_LENGTH]}T{fields[_REJECT_TIME]}"
        if not given:
            return 0
        earliest = min(values.read_time(given, path, self._zone) for path in given)
        # Round to milliseconds, and stay within the ledger's times. The result is at least 1, because 0 means never.
        return min(max(1, round(earliest.timestamp() * 1000) * 10**6), TIME_MAX)

    def _settlement_due(self, fields: Fields) -> str:
        """Return the payment's settlement date, or else the header's, if that date is in the future. Otherwise ""."""
        if "IntrBkSttlmDt" in fields:
            return self._future_date(fields, "IntrBkSttlmDt")
        header = self.parser.header
        return self._future_date(header, "GrpHdr/IntrBkSttlmDt") if "GrpHdr/IntrBkSttlmDt" in header else ""

    def _future_date(self, fields: Fields, path: str) -> str:
        """Return the date at `path` if it is in the future, or else "".

        Raises MessageError if the date is more than a year before the message's creation time. Comparing with that time
        instead of today gives the same result whenever the message is resent.
        """
        time = values.read_time(fields, path, self._zone)
        if self._created - time > _LATE_MAX and not fields[path].startswith(_AT_ONCE):
            refuse("DT01", fields, path, "a date at most a year before CreDtTm")
        is_due = values.read_time(fields, path, self._due_zone) <= self._now
        return "" if is_due else fields[path][: values.ID_LENGTH_MAX]


def _payment_ids(fields: Fields) -> tuple[str, str, str, str]:
    """Return a payment's InstrId, EndToEndId, TxId and UETR. One that is optional and absent is ""."""
    return (
        read_id(fields, "PmtId/InstrId"),
        read_id(fields, "PmtId/EndToEndId", is_required=True),
        read_id(fields, "PmtId/TxId"),
        read_uetr(fields, "PmtId/UETR"),
    )


def _id_from_bank(bank: str, transaction_id: str) -> str:
    """Return the ledger id for a bank's TxId, or "" if the bank or the TxId is not given."""
    is_given = bank and transaction_id not in ("", values.NOT_PROVIDED)
    return TX_PREFIX + digest(f"{bank}\0{transaction_id}") if is_given else ""


def _metadata(identifiers: PaymentIdentifiers) -> dict[str, str]:
    metadata = {}
    if identifiers.end_to_end_id not in ("", values.NOT_PROVIDED):
        metadata[values.END_TO_END_ID] = identifiers.end_to_end_id
    if identifiers.uetr:
        metadata[values.UETR] = identifiers.uetr
    return metadata


def _credit_transfer(
    identifiers: PaymentIdentifiers, debtor: str, fields: Fields, amount: int, currency: str
) -> Transfer:
    """Build the transfer. Remittance text that does not fit into its reference continues in the metadata."""
    creditor = read_account(fields, "CdtrAcct")
    metadata = _metadata(identifiers)
    reference = " ".join([fields[path] for path in REMITTANCE if fields.get(path)])
    if len(reference) > REFERENCE_LENGTH_MAX:
        metadata[values.REFERENCE_CONTINUED] = reference[REFERENCE_LENGTH_MAX:][:METADATA_VALUE_LENGTH_MAX]
        reference = reference[:REFERENCE_LENGTH_MAX]
    return Transfer(
        identifiers.id, debtor, creditor, amount, reference=reference, currency=currency, metadata=metadata or None
    )


def _identity(kind: str, transfer: Transfer, identifiers: PaymentIdentifiers) -> str:
    """Return the identifier that must be unique among a message's payments, or "" if this payment has none."""
    if kind != ORDER:
        return transfer.id
    if identifiers.end_to_end_id == values.NOT_PROVIDED:
        return ""
    identity = f"{transfer.debit_account} {identifiers.end_to_end_id}"
    if values.GENERIC_ID in (transfer.metadata or {}):
        return f"{identity}\0{transfer.credit_account}\0{transfer.amount}\0{transfer.reference}"
    return identity


class _Repeats:
    """Detects payments that occur twice in a message, using 8 bytes of memory for each payment.

    Some programs give all payments the same EndToEndId. That is accepted as long as the payments' contents differ.
    """

    def __init__(self) -> None:
        self.seen = SeenIds()
        # The identifier that all payments so far share: None before the first payment, and "" once two differ.
        self._shared_identity: str | None = None
        self._shared_count = 0

    def see(self, identity: str, content: str) -> None:
        """Add a payment by its identifier, or ignore it if that is "".

        While all payments so far have the same identifier, their contents are compared instead.
        """
        if not identity:
            return
        if self._shared_identity is None or self._shared_identity == identity:
            self._shared_identity = identity
            self._shared_count += 1
            self.seen.add((content,))
            return
        # This is the first identifier that differs, so compare identifiers from now on. If several payments shared the
        # earlier one, it is added twice, and counts as a repeat.
        if self._shared_identity:
            self.seen = SeenIds()
            self.seen.add([self._shared_identity] * min(self._shared_count, 2))
            self._shared_identity = ""
        self.seen.add((identity,))

    @property
    def is_shared(self) -> bool:
        return bool(self._shared_identity) and self._shared_count > 1


def _refuse_repeated(kind: str, payments: Iterator[tuple[Transfer, PaymentIdentifiers]]) -> None:
    """Raise MessageError for the first two payments with the same identifier. Return normally if there are none."""
    numbers: dict[str, int] = {}
    for number, (transfer, identifiers) in enumerate(payments, 1):
        identity = _identity(kind, transfer, identifiers)
        if identity and (first := numbers.setdefault(identity, number)) != number:
            what = f"EndToEndId, {identifiers.end_to_end_id}" if kind == ORDER else "UETR or transaction id"
            raise MessageError(
                "FF01", f"payments {first} and {number} have the same {what}: remove one, or give it its own"
            )
