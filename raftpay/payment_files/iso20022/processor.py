"""Pays an ISO 20022 message that is held in memory and returns its status report, for the HTTP gateway.

The whole message is validated first. Then submission.py records its MsgId in the ledger, sends the payments that are
due, and records the message as complete once every payment has a final status.
"""

import asyncio
import io
from dataclasses import dataclass
from itertools import batched
from typing import Literal, cast

from raftpay.app.bulk_sender import BATCH_ITEMS
from raftpay.client import AsyncClient
from raftpay.errors import ClientError, Rejected
from raftpay.model import CreateTransferResult, Transfer
from raftpay.payment_files.iso20022 import duplicates, submission
from raftpay.payment_files.iso20022.message import IsoMessage
from raftpay.payment_files.iso20022.status import REFUSED, PaymentStatuses, answer_name, refusal
from raftpay.payment_files.iso20022.xml_parser import MessageError
from raftpay.payment_files.lines import LineBatch
from raftpay.payment_files.options import machine_clock
from raftpay.payment_files.register import is_restored


@dataclass(frozen=True, slots=True)
class MessageAnswer:
    """The status report for an ISO 20022 message, with a summary of the outcome."""

    xml: bytes
    # The type of the report: "pain.002.001.10" or "pacs.002.001.10".
    name: str
    # "refused": the whole message was refused. "final": each payment was accepted (ACSC) or rejected (RJCT). "pending":
    # the outcome of some payments is open (PDNG), and the same message must be sent again.
    state: Literal["refused", "final", "pending"]
    # The ISO 20022 group status: ACSC, PART, RJCT or PDNG.
    status: str
    # The reason code, such as DU01, if the whole message was refused; or else "".
    reason: str = ""
    # The number of payments that this call is known to have made.
    created: int = 0


async def pay_message(
    data: bytes, client: AsyncClient, *, owed: str = "", deadline_s: float | None = None
) -> MessageAnswer:
    """Validate and pay a pain.001, pacs.008 or pacs.004, and return its status report. Resending it pays nothing twice.

    `owed` lists the doubtful payments that are to be made, like "3,7-9". If it is invalid, this raises ConfigError.
    `deadline_s` replaces the client's own deadline for each request. The XML is processed on a separate thread.

    Raises Rejected if the client lacks the right to pay this message, or the cluster cannot take it yet. This call has
    then paid nothing, but an earlier call may have paid the message. If the ledger was restored from a backup
    meanwhile, it raises BooksRestored, or an error whose cause is BooksRestored.
    """
    clock_error = None
    try:
        clock = await client.clock(read="linearizable", deadline_s=deadline_s)
    except ClientError as error:
        # Validate by this machine's clock, so that the sender still gets a status report. No payment will be sent.
        clock = machine_clock()
        clock_error = error
    message = IsoMessage(clock)
    record = submission.MessageRecord()
    created = 0
    statuses = PaymentStatuses(message, io.BytesIO())
    try:
        batches = await asyncio.to_thread(_read, data, message, statuses)
        message.declare_owed(owed)
        if clock_error is not None:
            raise clock_error
        # The record has the ledger times at which the message was first seen and completed, or 0 for not yet.
        record = await submission.begin(client, message, deadline_s=deadline_s)
        async for batch in duplicates.screen(client, message, record, batches, deadline_s):
            statuses.note_held_back(batch.rejections)
            if batch.items:
                results = await submission.send(client, cast("list[Transfer]", batch.items), deadline_s=deadline_s)
                statuses.note(batch.lines, results)
                created += results.count(CreateTransferResult.CREATED)
        if statuses.is_final and not record.done_at:
            record = record._replace(done_at=await submission.finish(client, message, deadline_s=deadline_s))
    except MessageError as error:
        return MessageAnswer(refusal(message, error), answer_name(message), "refused", REFUSED, error.code)
    except ClientError as error:
        # After any other error the sender still gets a report, in which the unanswered payments are pending.
        if is_restored(error) or (isinstance(error, Rejected) and not record.begun_at):
            raise
        # A report could not say which debit is forbidden, and would only ask for the same message again.
        if isinstance(error, Rejected) and error.code == "role" and not created:
            raise
    xml = io.BytesIO()
    await asyncio.to_thread(statuses.write, xml, record.done_at or record.begun_at)
    state: Literal["final", "pending"] = "final" if statuses.is_final else "pending"
    return MessageAnswer(xml.getvalue(), answer_name(message), state, statuses.status, created=created)


def _read(data: bytes, message: IsoMessage, statuses: PaymentStatuses) -> list[LineBatch]:
    """Parse the message, and return the payments that are due. Their lines are their positions, from 1."""
    due = {}
    for number, (payment, identifiers) in enumerate(message.read(io.BytesIO(data)), 1):
        statuses.add(identifiers)
        # `due` is the payment's execution date while that is still in the future, and "" once it may be paid.
        if not identifiers.due:
            due[number] = payment
    parts = enumerate(batched(due, BATCH_ITEMS, strict=False), 1)
    return [LineBatch(number, [due[line] for line in lines], list(lines)) for number, lines in parts]
