"""Brings payments into the ledger, each with the one usable id of its line. Used by workers and by versions.py.

An id is spent once the ledger has refused it, or once its reservation has expired: nothing can move with it any more.
Then the line's next id counts (ids.py). A retry pays with that id; any other run only asks whether a retry has done so.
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

# Between a worker and its parent: a batch of 8190 events with the longest fields and metadata has 75 MB.
LINK_BYTES_MAX: Final = 96 * 1024 * 1024
# Payments of an ISO 20022 message, which have no next ids.
MESSAGE: Final = "message"

_CREATED: Final = int(CreateTransferResult.CREATED)
_EXISTS: Final = int(CreateTransferResult.EXISTS)
_SPENT: Final = (int(CreateTransferResult.ID_ALREADY_FAILED), int(CreateTransferResult.PENDING_TRANSFER_EXPIRED))
_EXISTS_OTHERWISE: Final = {int(one) for one in CreateTransferResult if one.wire_name.startswith("exists_with")}
_UNUSED: Final = int(CreateTransferResult.AMOUNT_INVALID)


class WorkerSetup(Struct, frozen=True, array_like=True):
    """What a worker is told first. noun: "payments", "accounts" or MESSAGE, what its batches hold.

    since, is_retry, may_differ: as of Teller. certificate: a path, "" for none.
    """

    noun: str
    addresses: list[str]
    since: int = 0
    is_retry: bool = False
    certificate: str = ""
    may_differ: bool = False


class FileResult(IntEnum):
    """Results unknown to the ledger, with numbers that it will never use."""

    PAID_BY_ANOTHER_FILE = 255
    REPLACED = 254


def id_probe(transfer_id: str) -> Transfer:
    """A transfer that can never be made: the ledger says what it knows of the id, and the id stays unused.

    Its amount is missing, which is checked only after the id: `amount_invalid` means that the id is unused.
    """
    return Transfer(transfer_id, FILES, RUNS, None)


def hold_status(hold: TransferRecord) -> str:
    """One that was captured in part has paid its line, however the rest of it has ended."""
    return "posted" if hold.captured else hold.pending_status


def is_same_payment(paid: TransferRecord, line: Transfer) -> bool:
    return (paid.debit_account, paid.credit_account, paid.amount) == (
        line.debit_account,
        line.credit_account,
        line.amount,
    )


class PaymentSubmitter:
    """since: ledger time; payments made before it do not belong to this file, whatever their id. is_retry: see
    above. may_differ: a line counts as paid if its id has paid the same payer, payee and amount.
    """

    def __init__(
        self, client: AsyncClient, *, since: int = 0, is_retry: bool = False, may_differ: bool = False
    ) -> None:
        self._may_differ = may_differ
        self._client = client
        self._since = since
        self._is_retry = is_retry

    async def pay(self, payments: Sequence[Transfer], *, deadline_s: float) -> tuple[list[int], list[str]]:
        """Return each payment's result number, and the id that it has in the ledger.

        Raises like `AsyncClient.create_transfers`. Calling it again with the same payments is always safe.
        """
        answers = list((await self._client.create_transfers(payments, deadline_s=deadline_s)).numbers)
        try:
            return await self._settle(payments, answers, deadline_s)
        except (NotCommitted, Rejected) as error:
            # True of the last request only.
            raise OutcomeUnknown(error.args[0], "Some of the payments may have been made before") from error

    async def _settle(
        self, payments: Sequence[Transfer], answers: list[int], deadline_s: float
    ) -> tuple[list[int], list[str]]:
        """Follow up the first answers until each payment has its result and its id."""
        numbers, ids = [_CREATED] * len(payments), [payment.id for payment in payments]
        # What to send next, by the payment's place; a `id_probe` where only the state is asked.
        open_ = {} if answers == numbers else dict(enumerate(payments))
        asked: set[int] = set()
        while open_:
            await self._look_again(list(open_.values()), answers, deadline_s)
            following: dict[int, Transfer] = {}
            for (place, sent), number in zip(open_.items(), answers, strict=True):
                if place in asked and number == _UNUSED:
                    # Nobody has retried it: it stays refused.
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

    async def _look_again(self, transfers: Sequence[Transfer], numbers: list[int], deadline_s: float) -> None:
        """Correct the results of payments that existed already."""
        doubtful = [place for place, number in enumerate(numbers) if self._is_doubtful(transfers[place], number)]
        if not doubtful:
            return
        found = await self._client.lookup_transfers([transfers[place].id for place in doubtful], deadline_s=deadline_s)
        for place, record in zip(doubtful, found, strict=True):
            if record is None:
                # A standby was promoted between the two requests. The next write is told so.
                raise OutcomeUnknown(f"{transfers[place].id} was in the ledger a moment ago", "Send the same again")
            is_paid = self._may_differ and is_same_payment(record, transfers[place])
            numbers[place] = self._second_look(record, _EXISTS if is_paid else numbers[place])

    def _is_doubtful(self, sent: Transfer, number: int) -> bool:
        if number != _EXISTS:
            return number in _EXISTS_OTHERWISE
        return bool(self._since or sent.flags & TransferFlag.PENDING)

    def _second_look(self, record: TransferRecord, number: int) -> int:
        if record.debit_account == FILES and number != _EXISTS:
            return int(FileResult.REPLACED)
        if hold_status(record) == "expired":
            return int(CreateTransferResult.PENDING_TRANSFER_EXPIRED)
        if hold_status(record) == "voided":
            return int(CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED)
        return int(FileResult.PAID_BY_ANOTHER_FILE) if record.timestamp < self._since else number
