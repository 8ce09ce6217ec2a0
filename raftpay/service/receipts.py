"""Completes the reply to create_transactions.

Applying a transaction gives its receipt, except for a retry: that one is looked up here, in slices, because its rows
may be on disk. They never change, so it does not matter what is applied meanwhile.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import replace

from raftpay.ledger import AccountBalances, Ledger, MovedLeg, Receipt, TransactionRecord
from raftpay.ledger.rules.permissions import is_in_prefix, prefix_of
from raftpay.ledger.slices import Slices
from raftpay.service.calls import UNKNOWN, Call, CallProxy
from raftpay.service.questions import LIGHT_ROWS_MAX
from raftpay.service.reads import LinearizableReads
from raftpay.service.requests import CheckedRequest


class _TransactionId(Struct, array_like=True, frozen=True, gc=False):
    """The first field of a transaction; the others are skipped."""

    id: str


_ids_in: Final = msgspec.msgpack.Decoder(tuple[int, list[_TransactionId]]).decode
_decode: Final = msgspec.msgpack.Decoder(Receipt).decode
_encode: Final = msgspec.msgpack.Encoder().encode


class ReceiptCall(CallProxy):
    """Stands for a call of create_transactions. Takes the answer of group commit: time, results, encoded receipts."""

    def __init__(self, call: Call, request: CheckedRequest, ledger: Ledger, reads: LinearizableReads) -> None:
        super().__init__(call)
        self._request, self._ledger, self._reads = request, ledger, reads

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        assert isinstance(reply, tuple)
        self.is_open = False
        time, results, receipts = reply
        prefix = prefix_of(self.caller.name, self._ledger.access)
        if prefix or not all(receipts):
            applied = _AppliedCall(self._call)
            steps = self._complete(applied, (time, results), receipts, prefix)
            self._reads.submit_local(applied, steps, is_heavy=self._request.event_count > LIGHT_ROWS_MAX)
        else:
            self._call.answer((time, results, _joined(receipts)))

    def _complete(self, call: Call, head: tuple[int, bytes], receipts: Sequence[bytes], prefix: str) -> Slices[None]:
        ids = [event.id for event in _ids_in(self._request.encoded)[1]]
        retried = [id_ for id_, receipt in zip(ids, receipts, strict=True) if not receipt]
        found = dict(zip(retried, (yield from find_receipts(self._ledger, retried, prefix)), strict=True))
        shown = [
            _encode(_visible_part(_decode(receipt), prefix) if receipt else found[id_])
            for id_, receipt in zip(ids, receipts, strict=True)
        ]
        call.answer((*head, _joined(shown)))


class _AppliedCall(CallProxy):
    """A call whose request has been applied: no refusal may tell its client that nothing happened."""

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.is_open = False
        self._call.refuse(UNKNOWN, f"its receipts could not be read: {message}")


def find_receipts(ledger: Ledger, ids: Sequence[str], prefix: str) -> Slices[list[Receipt]]:
    """Of transactions that exist or were refused, as a caller with that prefix may see them."""
    records = yield from ledger.queries.map_transactions(ids, prefix, _receipt_of)
    others = [id_ for id_, record in zip(ids, records, strict=True) if record is None]
    refusals = yield from ledger.queries.refusals(others, prefix)
    of_refused = (Receipt() if refusal is None else refusal.receipt() for refusal in refusals)
    return [next(of_refused) if record is None else record for record in records]


def _receipt_of(record: TransactionRecord) -> Receipt:
    return Receipt(
        record.timestamp,
        tuple(MovedLeg(leg.id, leg.debit_account, leg.credit_account, leg.amount) for leg in record.legs),
        tuple(
            AccountBalances(id_, after.debits_pending, after.debits_posted, after.credits_pending, after.credits_posted)
            for id_, after in record.balances.items()
        ),
    )


def _visible_part(receipt: Receipt, prefix: str) -> Receipt:
    return replace(receipt, balances=tuple(one for one in receipt.balances if is_in_prefix(one.account_id, prefix)))


def _joined(receipts: Sequence[bytes]) -> Raw:
    return Raw(b"".join((b"\xdc", len(receipts).to_bytes(2, "big"), *receipts)))
