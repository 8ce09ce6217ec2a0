"""Pays a message that is in memory through the caller's client, and returns its answer. For the gateway."""

import asyncio
import io
from dataclasses import dataclass
from typing import Final, Literal

from raftpay.client import AsyncClient
from raftpay.errors import ClientError, Rejected
from raftpay.ledger import CreateTransferResult, Transfer
from raftpay.payments.iso20022 import booking
from raftpay.payments.iso20022.message import Message
from raftpay.payments.iso20022.parsing import MessageError
from raftpay.payments.iso20022.status import REFUSED, Statuses, answer_name, refusal
from raftpay.payments.register import is_restored

# Payments per request: encoding them takes about a millisecond of the caller's event loop.
_BATCH: Final = 1000


@dataclass(frozen=True, slots=True)
class Answer:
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


async def pay_message(data: bytes, client: AsyncClient, *, deadline_s: float | None = None) -> Answer:
    """Check a pain.001, pacs.008 or pacs.004, pay it, and return the answer. Sending it again pays nothing twice.

    XML is read and written on a thread. deadline_s: for each request, instead of the client's.
    Raises Rejected if the client may not pay this message or the cluster cannot take it yet: nothing was sent then, but
    an earlier call may have paid it. If the ledger was restored meanwhile, the error is or is caused by BooksRestored.
    """
    message, record, created = Message(), booking.Record(), 0
    statuses = Statuses(message, io.BytesIO())
    try:
        numbers, payments = await asyncio.to_thread(_read, data, message, statuses)
        record = await booking.begin(client, message, deadline_s=deadline_s)
        for start in range(0, len(payments), _BATCH):
            results = await booking.send(client, payments[start : start + _BATCH], deadline_s=deadline_s)
            statuses.note(numbers[start : start + _BATCH], results)
            created += results.count(CreateTransferResult.CREATED)
        if statuses.is_final and not record.done_at:
            record = record._replace(done_at=await booking.finish(client, message, deadline_s=deadline_s))
    except MessageError as error:
        return Answer(refusal(message, error), answer_name(message), "refused", REFUSED, error.code)
    except ClientError as error:
        if is_restored(error) or (isinstance(error, Rejected) and not record.begun_at):
            raise
    xml = io.BytesIO()
    await asyncio.to_thread(statuses.write, xml, record.done_at or record.begun_at)
    state: Literal["final", "pending"] = "final" if statuses.is_final else "pending"
    return Answer(xml.getvalue(), answer_name(message), state, statuses.status, created=created)


def _read(data: bytes, message: Message, statuses: Statuses) -> tuple[list[int], list[Transfer]]:
    """The payments that are due, and their numbers."""
    numbers, payments = [], []
    for number, (payment, names) in enumerate(message.read(io.BytesIO(data)), 1):
        statuses.add(names)
        if not names.due:
            numbers.append(number)
            payments.append(payment)
    return numbers, payments
