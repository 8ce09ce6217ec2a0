"""Submits a file's payments to the ledger, and follows up those whose ids can no longer be used.

An id can no longer be used once the ledger has refused it, or once its hold has expired. A retry uses the id that
`next_id` derives from it. With --retry-refused, the payment is sent again under that id. Without the option, the ledger
is only asked whether an earlier retry has made the payment.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay.client import AsyncClient, Outcomes
from raftpay.errors import NotCommitted, OutcomeUnknown, Rejected
from raftpay.ledger import CreateTransferResult, Transfer, TransferFlag, TransferRecord
from raftpay.payment_files.ids import next_id
from raftpay.payment_files.register import FILES, RUNS

# The size limit of a message between a worker and its parent. The largest possible batch, of 8190 events, has 75 MB.
LINK_BYTES_MAX: Final = 96 * 1024 * 1024
# The value of `WorkerSetup.noun` for the payments of an ISO 20022 message, which are never retried under a new id.
MESSAGE: Final = "message"

_CREATED: Final = int(CreateTransferResult.CREATED)
_EXISTS: Final = int(CreateTransferResult.EXISTS)
_SPENT: Final = (int(CreateTransferResult.ID_ALREADY_FAILED), int(CreateTransferResult.PENDING_TRANSFER_EXPIRED))
_EXISTS_OTHERWISE: Final = {int(one) for one in CreateTransferResult if one.wire_name.startswith("exists_with")}
_UNUSED: Final = int(CreateTransferResult.AMOUNT_INVALID)


class WorkerSetup(Struct, frozen=True, array_like=True):
    """The first message that a worker process gets from its parent. It says where and how to send batches."""

    # What the batches contain: "payments", "accounts" or MESSAGE.
    noun: str
    addresses: list[str]
    # This field and the next two are passed on to PaymentSubmitter, which explains them.
    since: int = 0
    is_retry: bool = False
    # The path of the certificate for the cluster, or "" for none.
    certificate: str = ""
    may_differ: bool = False


class FileResult(IntEnum):
    """Results for a line that come from `raftpay pay` and not from the ledger, which never uses these numbers."""

    PAID_BY_ANOTHER_FILE = 255
    REPLACED = 254


def id_probe(transfer_id: str) -> Transfer:
    """Return a deliberately invalid transfer that reveals whether an id is used, and leaves an unused id usable.

    The transfer has no amount. The ledger checks the id before the amount, so `amount_invalid` means an unused id.
    """
    return Transfer(transfer_id, FILES, RUNS, None)


def hold_status(hold: TransferRecord) -> str:
    """Return a hold's status. A partly captured hold counts as "posted", even if the rest has expired or was voided."""
    return "posted" if hold.captured else hold.pending_status


def is_same_payment(paid: TransferRecord, line: Transfer) -> bool:
    return (paid.debit_account, paid.credit_account, paid.amount) == (
        line.debit_account,
        line.credit_account,
        line.amount,
    )


class PaymentSubmitter:
    """Sends payments to the ledger. For a payment that was refused before, it returns the result of the latest retry.

    With `is_retry`, such payments are sent again under new ids. A payment that already existed before the ledger time
    `since` is reported as made by another file. With `may_differ`, an existing payment with a line's id need only have
    the same payer, payee and amount for the line to count as paid.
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
        outcomes = await self._client.create_transfers(payments, deadline_s=deadline_s)
        try:
            return await self._settle(payments, outcomes, deadline_s)
        except (NotCommitted, Rejected) as error:
            # A follow-up request had no effect, but the first request above may have made payments.
            raise OutcomeUnknown(error.args[0], "Some of the payments may have been made before") from error

    async def _settle(
        self, payments: Sequence[Transfer], outcomes: Outcomes[CreateTransferResult], deadline_s: float
    ) -> tuple[list[int], list[str]]:
        """Follow each id that was refused before to its latest retry, and return the final results and ids.

        The result of a payment that stays refused is the original reason, if the ledger has kept it.
        """
        answers = list(outcomes.numbers)
        numbers = [_CREATED] * len(payments)
        ids = [payment.id for payment in payments]
        # The payments without a final result, by index. Each value is the transfer or `id_probe` last sent for it.
        open_ = {} if answers == numbers else dict(enumerate(payments))
        asked: set[int] = set()
        while open_:
            await self._recheck_existing(list(open_.values()), answers, deadline_s)
            following: dict[int, Transfer] = {}
            for position, (place, sent) in enumerate(open_.items()):
                number = answers[position]
                if place in asked and number == _UNUSED:
                    # The retry id is unused, so nobody has retried this payment and it stays refused.
                    continue
                if place in asked and number not in _SPENT:
                    asked.remove(place)
                    following[place] = replace(payments[place], id=sent.id)
                    continue
                numbers[place] = number
                ids[place] = sent.id
                if number in _SPENT:
                    numbers[place] = int(outcomes[position].reason or number)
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
        """Look up the transfers whose ids already existed, and correct their results in `numbers`.

        For example, `exists` becomes `pending_transfer_expired` if the existing hold has expired.
        """
        doubtful = [place for place, number in enumerate(numbers) if self._needs_recheck(transfers[place], number)]
        if not doubtful:
            return
        found = await self._client.lookup_transfers([transfers[place].id for place in doubtful], deadline_s=deadline_s)
        for place, record in zip(doubtful, found, strict=True):
            if record is None:
                # The transfer existed a moment ago, so it was lost in a failover. The next write will report that.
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
