"""Pays a message that is in memory through the caller's client, and returns its answer. For the gateway."""

import asyncio
import io
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Literal

from raftpay.app.bulk_sender import batches
from raftpay.client import AsyncClient
from raftpay.errors import ClientError, Rejected
from raftpay.ledger import CreateTransferResult, Transfer
from raftpay.payments.iso20022 import submission
from raftpay.payments.iso20022.message import IsoMessage
from raftpay.payments.iso20022.status import REFUSED, PaymentStatuses, answer_name, refusal
from raftpay.payments.iso20022.xml_parser import MessageError
from raftpay.payments.options import machine_clock
from raftpay.payments.register import is_restored


@dataclass(frozen=True, slots=True)
class MessageAnswer:
    """xml: the status report. name: what it is, "pain.002.001.10" or "pacs.002.001.10".

    state: "refused" as a whole; "final", if every payment is ACSC or RJCT for good; or "pending", if some are PDNG
        and the same message has to be sent again.
    status: of the group: ACSC, PART, RJCT or PDNG. reason: the code of a refusal as a whole, such as DU01; else "".
    created: the payments known to have been made by this call.
    """

    xml: bytes
    name: str
    state: Literal["refused", "final", "pending"]
    status: str
    reason: str = ""
    created: int = 0


async def pay_message(data: bytes, client: AsyncClient, *, deadline_s: float | None = None) -> MessageAnswer:
    """Check a pain.001, pacs.008 or pacs.004, pay it, and return the answer. Sending it again pays nothing twice.

    XML is read and written on a thread. deadline_s: for each request, instead of the client's.
    Raises Rejected if the client may not pay this message or the cluster cannot take it yet: nothing was sent then, but
    an earlier call may have paid it. If the ledger was restored meanwhile, the error is or is caused by BooksRestored.
    """
    clock_error = None
    try:
        clock = await client.clock(read="linearizable", deadline_s=deadline_s)
    except ClientError as error:
        # Nothing is sent then, but the message is still checked and answered.
        clock, clock_error = machine_clock(), error
    message, record, created = IsoMessage(clock), submission.MessageRecord(), 0
    statuses = PaymentStatuses(message, io.BytesIO())
    try:
        numbers, parts = await asyncio.to_thread(_read, data, message, statuses)
        if clock_error is not None:
            raise clock_error
        record = await submission.begin(client, message, deadline_s=deadline_s)
        for batch in parts:
            results = await submission.send(client, batch, deadline_s=deadline_s)
            statuses.note([*islice(numbers, len(batch))], results)
            created += results.count(CreateTransferResult.CREATED)
        if statuses.is_final and not record.done_at:
            record = record._replace(done_at=await submission.finish(client, message, deadline_s=deadline_s))
    except MessageError as error:
        return MessageAnswer(refusal(message, error), answer_name(message), "refused", REFUSED, error.code)
    except ClientError as error:
        if is_restored(error) or (isinstance(error, Rejected) and not record.begun_at):
            raise
    xml = io.BytesIO()
    await asyncio.to_thread(statuses.write, xml, record.done_at or record.begun_at)
    state: Literal["final", "pending"] = "final" if statuses.is_final else "pending"
    return MessageAnswer(xml.getvalue(), answer_name(message), state, statuses.status, created=created)


def _read(data: bytes, message: IsoMessage, statuses: PaymentStatuses) -> tuple[Iterator[int], list[list[Transfer]]]:
    """The numbers of the payments that are due, and their batches."""
    numbers, payments = [], []
    for number, (payment, names) in enumerate(message.read(io.BytesIO(data)), 1):
        statuses.add(names)
        if not names.due:
            numbers.append(number)
            payments.append(payment)
    return iter(numbers), batches(payments)
