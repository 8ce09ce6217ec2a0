"""Submits payments to the ledger, each under the one id of its line that is still usable.

An id is *spent* once the ledger has refused it, or once its hold has expired: no money can move with it any more. The
line's next id (ids.py) then applies. A run with --retry-refused pays with that id; any other run only asks whether a
retry has done so.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay.client import AsyncClient
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.ledger import CreateTransferResult, Transfer, TransferFlag, TransferRecord
from raftpay.payments.ids import next_id
from raftpay.payments.register import FILES, RUNS

# This limits a message between a worker and its parent. A batch of 8190 events with the longest fields has 75 MB.
LINK_BYTES_MAX: Final = 96 * 1024 * 1024
# This kind of batch holds payments of an ISO 20022 message, which are never retried under a new id.
MESSAGE: Final = "message"

_CREATED: Final = int(CreateTransferResult.CREATED)
_EXISTS: Final = int(CreateTransferResult.EXISTS)
_SPENT: Final = (int(CreateTransferResult.ID_ALREADY_FAILED), int(CreateTransferResult.PENDING_TRANSFER_EXPIRED))
_EXISTS_OTHERWISE: Final = {int(one) for one in CreateTransferResult if one.wire_name.startswith("exists_with")}
_UNUSED: Final = int(CreateTransferResult.AMOUNT_INVALID)


class WorkerSetup(Struct, frozen=True, array_like=True):
    """The first message that a worker process gets from its parent. It says where and how to send batches."""

    # What the batches hold: "payments", "accounts" or MESSAGE.
    noun: str
    addresses: list[str]
    # This field, `is_retry` and `may_differ` are passed on to PaymentSubmitter.
    since: int = 0
    is_retry: bool = False
    # The path of the certificate for the cluster, or "" for none.
    certificate: str = ""
    may_differ: bool = False


class FileResult(IntEnum):
    """Results for a line that `pay` determines itself. They have numbers that the ledger will never use."""

    PAID_BY_ANOTHER_FILE = 255
    REPLACED = 254


def id_probe(transfer_id: str) -> Transfer:
    """Return an invalid transfer that asks the ledger what it knows about an id, without using the id up.

    The transfer has no amount, which is checked only after the id. So the result `amount_invalid` means that the id is
    unused.
    """
    return Transfer(transfer_id, FILES, RUNS, None)


def hold_status(hold: TransferRecord) -> str:
    """Return a hold's status. A partly captured hold counts as "posted", however the rest of it has ended."""
    return "posted" if hold.captured else hold.pending_status


def is_same_payment(paid: TransferRecord, line: Transfer) -> bool:
    return (paid.debit_account, paid.credit_account, paid.amount) == (
        line.debit_account,
        line.credit_account,
        line.amount,
    )


class PaymentSubmitter:
    """Sends payments to the ledger, following each refused id to the id of its retry.

    Payments made before the ledger time `since` do not belong to this file, whatever their id. With `is_retry`, refused
    payments are sent again under their next ids. With `may_differ`, a line counts as paid if its id has paid the same
    payer, payee and amount, even if other fields differ.
    """

    def __init__(
        self, client: AsyncClient, *, since: int = 0, is_retry: bool = False, may_differ: bool = False
    ) -> None:
        self._may_differ = may_differ
        self._client = client
        self._since = since
        self._is_retry = is_retry

    async def pay(self, payments: Sequence[Transfer], *, deadline_s: float) -> tuple[list[int], list[str]]:
        """Send the payments. Return each one's result number, and the id that it has in the ledger.

        Raises like `AsyncClient.create_transfers`. Calling it again with the same payments is always safe.
        """
        answers = list((await self._client.create_transfers(payments, deadline_s=deadline_s)).numbers)
        try:
            return await self._settle(payments, answers, deadline_s)
        except (NotCommitted, Rejected) as error:
            # The error only means that the last request had no effect. The first request may have made payments.
            raise OutcomeUnknown(error.args[0], "Some of the payments may have been made before") from error

    async def _settle(
        self, payments: Sequence[Transfer], answers: list[int], deadline_s: float
    ) -> tuple[list[int], list[str]]:
        """Follow refused ids to their retry ids, until each payment has its final result and id."""
        numbers, ids = [_CREATED] * len(payments), [payment.id for payment in payments]
        # Maps a payment's index to the transfer in flight for it, which is an `id_probe` if we only ask about an id.
        open_ = {} if answers == numbers else dict(enumerate(payments))
        asked: set[int] = set()
        while open_:
            await self._recheck_existing(list(open_.values()), answers, deadline_s)
            following: dict[int, Transfer] = {}
            for (place, sent), number in zip(open_.items(), answers, strict=True):
                if place in asked and number == _UNUSED:
                    # The retry id is unused, so nobody has retried this payment and it stays refused.
                    continue
                if place in asked and number not in _SPENT:
                    asked.remove(place)
                    following[place] = replace(payments[place], id=sent.id)
                    continue
                numbers[place], ids[place] = number, sent.id
                if number in _SPENT:
                    later = next_id(sent.id)
                    if not self._is_retry:
                        asked.add(place)
                    following[place] = replace(payments[place], id=later) if self._is_retry else id_probe(later)
            open_ = following
            if open_:
                outcomes = await self._client.create_transfers(list(open_.values()), deadline_s=deadline_s)
                answers = list(outcomes.numbers)
        return numbers, ids

    async def _recheck_existing(self, transfers: Sequence[Transfer], numbers: list[int], deadline_s: float) -> None:
        """Look up payments whose ids already existed, and correct their results, as for a hold that has expired."""
        doubtful = [place for place, number in enumerate(numbers) if self._needs_recheck(transfers[place], number)]
        if not doubtful:
            return
        found = await self._client.lookup_transfers([transfers[place].id for place in doubtful], deadline_s=deadline_s)
        for place, record in zip(doubtful, found, strict=True):
            if record is None:
                # The transfer is gone, so a standby was promoted between the requests. The next write will say so.
                raise OutcomeUnknown(f"{transfers[place].id} was in the ledger a moment ago", "Send the same again")
            is_paid = self._may_differ and is_same_payment(record, transfers[place])
            numbers[place] = self._result_of_record(record, _EXISTS if is_paid else numbers[place])

    def _needs_recheck(self, sent: Transfer, number: int) -> bool:
        if number != _EXISTS:
            return number in _EXISTS_OTHERWISE
        return bool(self._since or sent.flags & TransferFlag.PENDING)

    def _result_of_record(self, record: TransferRecord, number: int) -> int:
        if record.debit_account == FILES and number != _EXISTS:
            return int(FileResult.REPLACED)
        if hold_status(record) == "expired":
            return int(CreateTransferResult.PENDING_TRANSFER_EXPIRED)
        if hold_status(record) == "voided":
            return int(CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED)
        return int(FileResult.PAID_BY_ANOTHER_FILE) if record.timestamp < self._since else number
