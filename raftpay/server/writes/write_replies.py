"""Adds details to the reply of a write that has been applied: transaction receipts, and the records it affected.

Both are done by a wrapper around the write's call, whose `answer` completes the reply before passing it on. `prefix` is
always the account prefix to which the caller is limited, or "" if it may see all accounts.

Applying a new transaction yields its receipt. The receipt of a retried transaction is looked up here, in short steps,
because its rows may be on disk. Rows never change, so it does not matter what is applied meanwhile.

A client can ask for the affected records to be returned with the reply (protocol/replies.py). The write has already
taken effect by then, so if anything goes wrong, the reply is sent without the records instead of an error.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import astuple, replace

from raftpay.config import MIB
from raftpay.core.ledger.ledger import Ledger
from raftpay.core.ledger.query.queries import is_shown
from raftpay.core.ledger.rules.permissions import is_in_prefix, prefix_of
from raftpay.core.ledger.slices import Slices
from raftpay.errors import TooLargeError
from raftpay.model import (
    Account,
    AccountRecord,
    CreateAccountResult,
    CreateTransferResult,
    OperatorResult,
    Receipt,
    Transaction,
    TransactionRecord,
    Transfer,
    TransferRecord,
)
from raftpay.model.money.units import units_in
from raftpay.model.protocol import AccountUpdate, ClosePeriodRequest, OperateRequest
from raftpay.model.protocol.replies import ReturnedRecords
from raftpay.model.types import CALLERS_VERSION
from raftpay.server.load.query_scheduler import LIGHT_ROWS_MAX, PendingQuery
from raftpay.server.queries.query_replies import period_lock
from raftpay.server.queries.reads import LinearizableReads
from raftpay.server.rpc.callers import Caller
from raftpay.server.rpc.calls import UNKNOWN, Call, CallProxy
from raftpay.server.writes.account_scope import is_visible_to, without_freeze_details
from raftpay.server.writes.reply_kinds import ActionReply, AppliedTransactions, BatchReply, TransactionsReply
from raftpay.server.writes.requests import CheckedRequest


class _TransactionId(Struct, array_like=True, frozen=True, gc=False):
    """Decodes only the id of a transaction, and skips its other fields."""

    id: str


_decode_ids: Final = msgspec.msgpack.Decoder(tuple[int, list[_TransactionId]]).decode
_decode_receipt: Final = msgspec.msgpack.Decoder(Receipt).decode
_encode: Final = msgspec.msgpack.Encoder().encode


class ReceiptCall(CallProxy):
    """Wraps a create_transactions call. It adds the receipts of retries to the reply, and hides others' balances."""

    def __init__(self, call: Call, request: CheckedRequest, ledger: Ledger, reads: LinearizableReads) -> None:
        super().__init__(call)
        self._request = request
        self._ledger = ledger
        self._reads = reads

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        assert isinstance(reply, AppliedTransactions)
        self.is_open = False
        receipts = reply.receipts
        prefix = prefix_of(self.caller.name, self._ledger.access)
        has_retries = not all(receipts)  # The ledger leaves the receipt of a retry empty.
        if has_retries:
            applied = _AppliedCall(self._call)
            steps = self._complete(applied, reply, prefix)
            self._reads.submit_local(PendingQuery(applied, steps, is_heavy=self._request.item_count > LIGHT_ROWS_MAX))
        else:
            shown = [visible_part(receipt, prefix) for receipt in receipts] if prefix else receipts
            self._call.answer(TransactionsReply(time=reply.time, results=reply.results, receipts=_as_array(shown)))

    def _complete(self, call: Call, applied: AppliedTransactions, prefix: str) -> Slices[None]:
        """Look up the receipts of retries, hide the balances outside `prefix`, and answer the call."""
        receipts = applied.receipts
        ids = transaction_ids(self._request)
        retried_ids = [id_ for id_, receipt in zip(ids, receipts, strict=True) if not receipt]
        old_receipts = yield from find_receipts(self._ledger, retried_ids, prefix)
        old_receipt_by_id = dict(zip(retried_ids, old_receipts, strict=True))
        shown = [
            visible_part(receipt, prefix) if receipt else _encode(old_receipt_by_id[id_])
            for id_, receipt in zip(ids, receipts, strict=True)
        ]
        call.answer(TransactionsReply(time=applied.time, results=applied.results, receipts=_as_array(shown)))


class _AppliedCall(CallProxy):
    """Wraps a call whose write has been applied. Any later error is sent as "outcome unknown", never as "not done"."""

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.is_open = False
        self._call.refuse(UNKNOWN, f"its receipts could not be read: {message}")


def transaction_ids(request: CheckedRequest) -> list[str]:
    _tag, transactions = _decode_ids(request.encoded)
    return [transaction.id for transaction in transactions]


def find_receipts(ledger: Ledger, ids: Sequence[str], prefix: str) -> Slices[list[Receipt]]:
    """Look up the receipts of existing or refused transactions, as a caller limited to `prefix` may see them."""
    receipts = yield from ledger.queries.receipts(ids, prefix)
    other_ids = [id_ for id_ in ids if id_ not in receipts]
    refusals = yield from ledger.queries.refusals(other_ids, prefix)
    for id_, refusal in zip(other_ids, refusals, strict=True):
        receipts[id_] = Receipt() if refusal is None else refusal.receipt()
    return [receipts[id_] for id_ in ids]


def visible_part(encoded: bytes, prefix: str) -> bytes:
    """Return an encoded receipt without the balances of the accounts outside `prefix`."""
    receipt = _decode_receipt(encoded)
    shown = tuple(balance for balance in receipt.balances if is_in_prefix(balance.account_id, prefix))
    return _encode(replace(receipt, balances=shown))


def _as_array(receipts: Sequence[bytes]) -> Raw:
    """Join encoded receipts into a msgpack array. The byte 0xdc begins an array whose length has 16 bits."""
    return Raw(b"".join((b"\xdc", len(receipts).to_bytes(2, "big"), *receipts)))


# A reply has the affected records only if the request is within both limits, and the records fit in SIZE_BYTES_MAX.
ROWS_MAX: Final = 2048
SIZE_BYTES_MAX: Final = MIB

_decode_accounts: Final = msgspec.msgpack.Decoder(tuple[int, list[Account]]).decode
_decode_transfers: Final = msgspec.msgpack.Decoder(tuple[int, list[Transfer]]).decode
_decode_transactions: Final = msgspec.msgpack.Decoder(tuple[int, list[Transaction]]).decode
_OK_CODES: Final = {int(result) for result in CreateTransferResult if result.is_ok}


class RecordReturningCall(CallProxy):
    """Wraps a write whose client wants the affected records in the reply. Call `expect` before the write starts."""

    def expect(
        self,
        request: CheckedRequest | OperateRequest | AccountUpdate | ClosePeriodRequest,
        caller: Caller,
        ledger: Ledger,
        reads: LinearizableReads,
    ) -> None:
        """Remember the request, and what its `caller` may see with the rights that it has now."""
        self._request = request
        self._prefix = caller.accounts
        self._sees_freeze_details = caller.sees_freeze_details
        self._ledger = ledger
        self._reads = reads
        # Note whether the ledger records callers' names. Read this before the write, as an upgrade could follow it.
        self._records_callers = ledger.version_min >= CALLERS_VERSION
        self._currencies: set[str] = set()
        self._records_bytes = 0

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        self.is_open = False
        request = self._request
        if isinstance(request, CheckedRequest):
            assert isinstance(reply, BatchReply)
            self._answer_batch(request, reply)
            return
        assert isinstance(reply, ActionReply)
        if isinstance(request, ClosePeriodRequest):
            self._call.answer(self._with_records(reply, [period_lock(self._ledger)]))
        else:
            account_id = request.account_id if OperatorResult(reply.result).is_ok else ""
            self._answer_after(reply, self._look_up_accounts([account_id]), row_count=1)

    def _answer_batch(self, request: CheckedRequest, reply: BatchReply) -> None:
        """Send the reply to a batch, with one echo for each item as `ReturnedRecords` describes it, if they fit."""
        codes = reply.results
        if request.item_count > ROWS_MAX or request.size_bytes > SIZE_BYTES_MAX:
            self._call.answer(reply)
        elif not request.is_transfers:  # Transactions count as transfers here, so this is a batch of accounts.
            _tag, accounts = _decode_accounts(request.encoded)
            ids = [
                account.id if CreateAccountResult(code).is_ok else ""
                for account, code in zip(accounts, codes, strict=True)
            ]
            self._answer_after(reply, self._look_up_accounts(ids), row_count=len(codes))
        else:
            decode = _decode_transactions if isinstance(reply, TransactionsReply) else _decode_transfers
            _tag, items = decode(request.encoded)
            echoes: list[object] = list(map(self._try_currencies, items, codes, strict=True))
            needs_no_lookup = all(echoes)
            if needs_no_lookup:
                self._call.answer(self._with_records(reply, echoes))
            else:
                self._answer_after(reply, self._fill_in_records(echoes, items, codes), request.item_count)

    def _try_currencies(self, item: Transfer | Transaction, code: int) -> list[str] | None:
        """Return the currency of each leg of a new payment without flags. The client can build the record from these.

        Return None for any other item, whose record must be looked up.
        """
        is_created = code == 0
        # A record that the client builds names the caller as its maker, which is right only if the ledger records that.
        if not is_created or not self._records_callers:
            return None
        currencies = []
        currency_of = self._ledger.queries.currency_of
        legs = (item,) if isinstance(item, Transfer) else item.legs
        for leg in legs:
            if leg.flags:
                return None
            currencies.append(currency_of(leg.debit_account))
        self._currencies.update(currencies)
        return currencies or None  # A reversal of a transaction lists no legs, so its record must be looked up.

    def _answer_after(self, reply: ActionReply | BatchReply, lookup: Slices[list[object]], row_count: int) -> None:
        """Run the lookup as a query, and then send the reply with the records that it has returned."""
        call = _FallbackCall(self._call, reply)

        def steps() -> Slices[None]:
            try:
                records = yield from lookup
                call.answer(self._with_records(reply, records))
            except TooLargeError:
                call.answer(reply)

        self._reads.submit_local(PendingQuery(call, steps(), is_heavy=row_count > LIGHT_ROWS_MAX))

    def _look_up_accounts(self, ids: list[str]) -> Slices[list[object]]:
        """Return the record of each account, or None. The id "" stands for a failed item, and matches no account."""
        echoes: list[object] = []
        for id_ in ids:
            yield
            details = yield from self._ledger.queries.account_details([id_])
            (record,) = self._ledger.queries.lookup_accounts([id_], details)
            if not self._sees_freeze_details:
                record = without_freeze_details(record)
            # Omit accounts that the caller can create but not read, such as the internal ones of `raftpay pay`.
            echoes.append(self._count_record(record) if record and is_shown(id_, self._prefix) else None)
        return echoes

    def _fill_in_records(
        self, echoes: list[object], items: Sequence[Transfer | Transaction], codes: bytes
    ) -> Slices[list[object]]:
        """Put the record of each successful item into `echoes`, and the original refusal of each spent transfer id."""
        queries = self._ledger.queries
        # The position of each successful item that still lacks its record. A repeated id gets the record only once.
        position_by_id = {
            items[position].id: position
            for position, code in enumerate(codes)
            if code in _OK_CODES and not echoes[position]
        }
        ids = list(position_by_id)
        positions = list(position_by_id.values())
        records: list[object] = []
        if isinstance(items[0], Transaction):
            records += yield from queries.map_transactions(ids, self._prefix, self._count_record)
        else:
            records += yield from queries.lookup_transfers(ids, self._count_if_visible)
            spent = [position for position, code in enumerate(codes) if code == CreateTransferResult.ID_ALREADY_FAILED]
            caller = self.caller.name if self._prefix else None
            records += yield from queries.lookup_refusals([items[position].id for position in spent], caller)
            positions += spent
        for position, record in zip(positions, records, strict=True):
            echoes[position] = record
        return echoes

    def _count_if_visible(self, record: TransferRecord) -> TransferRecord | None:
        """Return the record, counted as by `_count_record`, or None if the caller may not see it."""
        if self._prefix and not is_visible_to(record, self._prefix):
            return None
        return self._count_record(record)

    def _count_record[Record: (AccountRecord, TransferRecord, TransactionRecord)](self, record: Record) -> Record:
        """Note the size and currencies of a record for the reply, and return the record. Raises TooLargeError."""
        self._records_bytes += len(_encode(record))
        if self._records_bytes > SIZE_BYTES_MAX:
            raise TooLargeError("the echo is too long")
        if isinstance(record, TransactionRecord):
            self._currencies.update(leg.currency for leg in record.legs)
        else:
            self._currencies.add(record.currency)
        return record

    def _with_records(self, reply: ActionReply | BatchReply, echoes: list[object]) -> tuple[object, ...]:
        """Return the array to send: the fields of the reply, and then the records."""
        units = units_in(self._ledger.settings, self._currencies)
        records = ReturnedRecords(by=self.caller.recorded_name, units=units, items=echoes)
        return (*astuple(reply), records)


class _FallbackCall(CallProxy):
    """Wraps a call whose write has been applied, and sends the plain `reply` in place of any later error."""

    def __init__(self, call: Call, reply: object) -> None:
        super().__init__(call)
        self._reply = reply

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self.answer(self._reply)
