"""Writes the status report that answers an ISO 20022 message: a pain.002 for a pain.001, and otherwise a pacs.002.

The status ACSC means that a payment is in the ledger. RJCT means that it is not, and will not be unless the sender
declares it as owed. An unknown outcome gives PDNG, because after RJCT the sender would pay again. The report carries
the time at which the ledger recorded the message, not the current time, so repeating it gives the same bytes.

A report has one status for the whole message, one for each block of a pain.001 (PmtInf), and one for each payment. A
group whose payments differ has the status PART. A rejection has a reason code, such as TM01 (too late), DUPL
(paid before), AG09 (the original payment was not received) or NARR (see the text).

A caller adds each payment to `PaymentStatuses` while it reads the message, notes the ledger's results, and then calls
`write`. `refusal` makes the report for a message that is refused as a whole.
"""

import re
from array import array
from collections.abc import Iterable, Iterator
from functools import cache
from hashlib import blake2b
from typing import BinaryIO, Final

import msgspec

from raftpay.model import CreateTransferResult
from raftpay.model.file_records import digest
from raftpay.payment_files.forms import RejectionReason
from raftpay.payment_files.iso20022 import values
from raftpay.payment_files.iso20022.message import IsoMessage, PaymentIdentifiers
from raftpay.payment_files.iso20022.submission import CLAIM_REFUSED, CLAIM_TAKEN, EXPIRED
from raftpay.payment_files.iso20022.values import optional
from raftpay.payment_files.iso20022.xml_parser import ORDER, MessageError
from raftpay.payment_files.lines import Rejection
from raftpay.payment_files.register import FILES, RUNS

PAID: Final = "ACSC"
REFUSED: Final = "RJCT"
PENDING: Final = "PDNG"
MIXED: Final = "PART"
# The result that `pay` shows for a payment whose execution date has not come.
NOT_DUE: Final = "not_due"

_R: Final = CreateTransferResult
# Status bytes for a payment whose outcome is unknown, that is not yet due, or that duplicates.py has held back.
_UNKNOWN = 255
_NOT_DUE = 254
_HELD_BACK = 253
# A table for `bytes.translate`. The report does not distinguish a payment that was made now from one made earlier.
_AS_REPORTED: Final = bytes.maketrans(bytes([_R.EXISTS, CLAIM_TAKEN]), bytes([_R.CREATED, _UNKNOWN]))
# The schema's limit for one line of a reason's text (AddtlInf). Lines end at a space if they can, so ids stay whole.
_INFORMATION_LENGTH_MAX: Final = 105
_LINES: Final = re.compile(rf"\S.{{0,{_INFORMATION_LENGTH_MAX - 1}}}(?!\S)|\S{{{_INFORMATION_LENGTH_MAX}}}").findall
# The identifiers of this many payments are written to the temporary file together.
_CHUNK_PAYMENTS: Final = 1000
_CHUNK_DECODER: Final = msgspec.msgpack.Decoder(list[PaymentIdentifiers])
_SEND_AGAIN: Final = "It may have been paid. Send this message again, unchanged: nothing is paid twice"
# This advice says "never sent" instead of "never paid". A replacement for the refused payment may have been sent and
# then lost in a recovery, and `raftpay reconcile` would bring it back.
_IN_A_NEW_MESSAGE: Final = (
    "If it is still owed, and was never sent under other ids, fix the cause and send it with a new MsgId: in a "
    "pain.001 with the same EndToEndId, and otherwise alone and with new ids"
)
_CLAIM_REASONS: Final = {
    CLAIM_TAKEN: RejectionReason("pending", None, f"An equal payment came at the same moment. {_SEND_AGAIN}"),
    CLAIM_REFUSED: RejectionReason(
        "not_recorded",
        "NARR",
        f"The ledger could not record it in {FILES} and {RUNS}. It was not paid. When an operator has opened both, "
        "send it with a new MsgId and a new EndToEndId",
    ),
}


def rejection_reason(number: int) -> RejectionReason:
    """Explain the ledger's result `number` to the message's sender, with an ISO 20022 status reason code and advice."""
    if number in _CLAIM_REASONS:
        return _CLAIM_REASONS[number]
    result = _R(number)
    if result is EXPIRED:
        advice = "If it is still wanted, send it alone with a new MsgId, new ids and a later expiry time"
        return RejectionReason("expired", "TM01", f"Its expiry time has passed. It was not paid. {advice}")
    code = result.iso_status_reason or "NARR"
    cause = result.cause
    # AM05 (duplication) means that the id belongs to a payment with other details, so this one may be unpaid.
    if code == "AM05" and result is not _R.ID_ALREADY_FAILED:
        return RejectionReason(
            result.wire_name,
            "NARR",
            "Doubtful, and not paid. A payment with other details was made under this id, and stands. Only if this "
            "one is owed too, send it alone, with a new MsgId and a new id",
        )
    if result is _R.ID_ALREADY_FAILED:
        # Use NARR instead of the result's own code, AM05 (duplication), which senders would take to mean "paid".
        code = "NARR"
        cause = "The ledger refused this payment before"
    elif result is _R.REVERSED_TRANSFER_NOT_FOUND:
        code = "AG09"
        cause = "No payment in the ledger, or more than one, has the original ids"
    return RejectionReason(result.wire_name, code, f"{cause}. It was not paid. {_IN_A_NEW_MESSAGE}")


def not_due_reason(due: str) -> RejectionReason:
    return RejectionReason(
        NOT_DUE, None, f"Not due until {due}, and not scheduled. Send this message again then, unchanged"
    )


def expired_reason(time_ns: int) -> RejectionReason:
    """Return the reason that `--check` gives for an expired payment, which may have been paid before it expired."""
    return RejectionReason(
        "expired", "TM01", f"Expired at {values.time_text(time_ns)}: it will be refused, unless it was paid before"
    )


def answer_name(message: IsoMessage) -> str:
    """Return the type of the status report. A message of an unknown type is answered with a pain.002."""
    layout = message.parser.layout
    return "pain.002.001.10" if layout is None or layout.kind == ORDER else "pacs.002.001.10"


def refusal(message: IsoMessage, error: MessageError) -> bytes:
    """Return the status report for a message that is refused as a whole.

    The ledger has no record of the message, so the report is dated with the message's own creation time.
    """
    try:
        time_ns = int(values.read_time(message.parser.header, "GrpHdr/CreDtTm", message.clock.zone).timestamp()) * 10**9
    except MessageError:
        time_ns = message.clock.time
    status = f"<GrpSts>{REFUSED}</GrpSts>{_reason_xml(error.code, f'Nothing was paid now: {error.advice}')}"
    head, tail = _frame(message, digest(f"{message.id} {error}"), max(time_ns, 0), status)
    return (head + tail).encode()


class PaymentStatuses:
    """Tracks the status of each payment of a message, and writes the status report.

    Payments are numbered from 1. Each takes one byte of memory, and its identifiers go to the temporary file `spool`.
    """

    def __init__(self, message: IsoMessage, spool: BinaryIO) -> None:
        self._message = message
        self._spool = spool
        # The size in bytes of each chunk of identifiers in `spool`, and the identifiers that are not written yet.
        self._chunk_sizes = array("I")
        self._unwritten: list[PaymentIdentifiers] = []
        # For each payment, the ledger's result, or _UNKNOWN or _NOT_DUE.
        self._results = bytearray()
        # The index in `_results` at which each PmtInf block of a pain.001 starts.
        self._block_starts = array("I")
        self._held_back = dict[int, Rejection]()

    def add(self, identifiers: PaymentIdentifiers) -> None:
        """Add the message's next payment, which has no result yet."""
        if identifiers.block > len(self._block_starts):
            self._block_starts.append(len(self._results))
        self._results.append(_NOT_DUE if identifiers.due else _UNKNOWN)
        self._unwritten.append(identifiers)
        if len(self._unwritten) == _CHUNK_PAYMENTS:
            self._chunk_sizes.append(self._spool.write(msgspec.msgpack.encode(self._unwritten)))
            self._unwritten.clear()

    def note(self, numbers: Iterable[int], results: bytes) -> None:
        """Store the ledger's `results` for the payments with these `numbers`."""
        for number, result in zip(numbers, results.translate(_AS_REPORTED), strict=True):
            self._results[number - 1] = result

    def note_held_back(self, rejections: Iterable[Rejection]) -> None:
        """Store the reasons of the payments that duplicates.py has held back."""
        for rejection in rejections:
            if rejection.result != NOT_DUE:
                self._results[rejection.line - 1] = _HELD_BACK
                self._held_back[rejection.line] = rejection

    def forget(self) -> None:
        """Reset all results to unknown, because the ledger may have been restored and lost what it confirmed."""
        self._results = self._results.translate(
            bytes(result if result == _NOT_DUE else _UNKNOWN for result in range(256))
        )

    @property
    def is_final(self) -> bool:
        return _UNKNOWN not in self._results and _NOT_DUE not in self._results

    @property
    def status(self) -> str:
        """The ISO 20022 group status of the whole message."""
        return _common_status(self._results)

    def write(self, file: BinaryIO, time_ns: int) -> None:
        """Write the status report to `file`, dated `time_ns`, or with the current ledger time if that is 0."""
        message = self._message
        # The report's own MsgId changes only if the message or some result does.
        # `record_ids[0]` is an id under which the ledger records the message, and `content` is a hash of its payments.
        report_id = blake2b(f"{message.record_ids[0]} {message.content}".encode() + self._results, digest_size=16)
        counts = dict.fromkeys((PAID, REFUSED, PENDING), 0)
        for result in set(self._results):
            counts[_status_of(result)] += self._results.count(result)
        status = f"<OrgnlNbOfTxs>{message.count}</OrgnlNbOfTxs><GrpSts>{self.status}</GrpSts>" + "".join(
            f"\n<NbOfTxsPerSts><DtldNbOfTxs>{count}</DtldNbOfTxs><DtldSts>{payment_status}</DtldSts></NbOfTxsPerSts>"
            for payment_status, count in counts.items()
            if count
        )
        head, tail = _frame(message, report_id.hexdigest(), time_ns or message.clock.time, status)
        file.write(head.encode())
        block = 0
        for number, (identifiers, result) in enumerate(zip(self._all_identifiers(), self._results, strict=True), 1):
            if identifiers.block != block:
                block = identifiers.block
                file.write(self._block_start(identifiers).encode())
            file.write(_payment_xml(identifiers, result, self._held_back.get(number)).encode())
        file.write((("</OrgnlPmtInfAndSts>\n" if block else "") + tail).encode())

    def _all_identifiers(self) -> Iterator[PaymentIdentifiers]:
        self._spool.seek(0)
        for size in self._chunk_sizes:
            yield from _CHUNK_DECODER.decode(self._spool.read(size))
        yield from self._unwritten

    def _block_start(self, identifiers: PaymentIdentifiers) -> str:
        """Return the XML that closes the previous block, if any, and opens this payment's. Blocks count from 1."""
        end = self._block_starts[identifiers.block] if identifiers.block < len(self._block_starts) else None
        status = _common_status(self._results[self._block_starts[identifiers.block - 1] : end])
        close = "</OrgnlPmtInfAndSts>\n" if identifiers.block > 1 else ""
        return (
            f"{close}<OrgnlPmtInfAndSts>{optional('OrgnlPmtInfId', identifiers.block_id)}"
            f"<PmtInfSts>{status}</PmtInfSts>\n"
        )


def _status_of(result: int) -> str:
    if result == _R.CREATED:
        return PAID
    if result in (_UNKNOWN, _NOT_DUE):
        return PENDING
    return REFUSED


def _common_status(results: bytearray) -> str:
    statuses = {_status_of(result) for result in set(results)}
    return statuses.pop() if len(statuses) == 1 else MIXED


def _frame(message: IsoMessage, report_id: str, time_ns: int, status_xml: str) -> tuple[str, str]:
    """Return the XML that goes before and after the statuses of the individual payments."""
    name = answer_name(message)
    root = "CstmrPmtStsRpt" if name.startswith("pain") else "FIToFIPmtStsRpt"
    head = (
        f"{values.document_start(name)}<{root}>\n"
        f"<GrpHdr><MsgId>{report_id}</MsgId><CreDtTm>{values.time_text(time_ns)}</CreDtTm></GrpHdr>\n"
        f"<OrgnlGrpInfAndSts>{optional('OrgnlMsgId', message.id or values.NOT_PROVIDED)}"
        f"{optional('OrgnlMsgNmId', message.parser.name or values.NOT_PROVIDED)}\n{status_xml}\n</OrgnlGrpInfAndSts>\n"
    )
    return head, f"</{root}>\n</Document>\n"


def _payment_xml(identifiers: PaymentIdentifiers, result: int, held_back: Rejection | None) -> str:
    """Return the XML with the status of one payment."""
    if result == _R.CREATED:
        status = f"<TxSts>{PAID}</TxSts>{optional('AcctSvcrRef', values.short_id(identifiers.id))}"
    elif result == _NOT_DUE:
        status = _pending_xml(not_due_reason(identifiers.due).reason)
    elif result == _HELD_BACK and held_back:
        status = f"<TxSts>{REFUSED}</TxSts>{_reason_xml(held_back.iso_reason or 'NARR', held_back.reason)}"
    else:
        status = _refused_or_unknown_xml(result)
    return (
        f"<TxInfAndSts>{optional('OrgnlInstrId', identifiers.instruction_id)}"
        f"{optional('OrgnlEndToEndId', identifiers.end_to_end_id)}"
        f"{optional('OrgnlTxId', identifiers.transaction_id)}"
        f"{optional('OrgnlUETR', identifiers.uetr, len(identifiers.uetr))}{status}</TxInfAndSts>\n"
    )


@cache
def _refused_or_unknown_xml(result: int) -> str:
    """Return the XML status for a payment that was refused or whose outcome is unknown."""
    if result == _UNKNOWN:
        return _pending_xml(_SEND_AGAIN)
    _, code, reason = rejection_reason(result)
    return f"<TxSts>{REFUSED}</TxSts>{_reason_xml(code or 'NARR', reason)}"


def _pending_xml(reason: str) -> str:
    return f"<TxSts>{PENDING}</TxSts>{_reason_xml('NARR', reason)}"


def _reason_xml(code: str, text: str) -> str:
    information = "".join(optional("AddtlInf", line, _INFORMATION_LENGTH_MAX) for line in _LINES(text))
    return f"<StsRsnInf><Rsn><Cd>{code}</Cd></Rsn>{information}</StsRsnInf>"
