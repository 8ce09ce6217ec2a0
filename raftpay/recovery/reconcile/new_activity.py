"""Remembers the transfers of the new (recovered) ledger, because one may have replaced a payment of the old ledger.

After a loss, a sender may have paid again under a new id, or captured a hold by another request. Bringing the lost
transfer back would then pay twice. So comparison.py records here every transfer that the new ledger has made since the
recovery, and then asks for each lost transfer whether one of those resembles it.
"""

from collections.abc import Callable, Hashable, Iterator
from mmap import mmap
from typing import Final

from raftpay.model import TIME_MAX, TransferRecord
from raftpay.model.file_records import RETRY_PREFIX
from raftpay.model.flags import ADJUST, KEEP_REST, VOID
from raftpay.model.internal_accounts import FILES_ACCOUNT

# The Bloom filter has 2**_POSITION_BITS bits. Each payment sets two, whose positions are two parts of its hash.
_POSITION_BITS: Final = 30
_FILTER_BYTES: Final = 2**_POSITION_BITS // 8


def is_retry(record: TransferRecord) -> bool:
    """Return whether `raftpay pay --retry-refused` has made this payment."""
    # A transfer from FILES_ACCOUNT is a bookkeeping record of `raftpay pay`, and never a payment.
    return record.id.startswith(RETRY_PREFIX) and record.debit_account != FILES_ACCOUNT


class NewActivity:
    """Summarizes the new ledger's transfers. With `trusts_ids`, an equal payment under another id raises no doubt."""

    def __init__(self, *, trusts_ids: bool) -> None:
        self._trusts_ids = trusts_ids
        # The payments that the old ledger does not have.
        self._payments = _PaymentFilter(_accounts_and_amount)
        # The pairs of accounts with a payment or hold that the old ledger does not have.
        self._pairs = _PaymentFilter(_accounts_in_either_direction)
        # For each hold that was adjusted or partly captured: the latest time that the old ledger has for such a change.
        # If the old ledger never had one of the changes, the time is TIME_MAX, which is later than any real time.
        self._hold_changed_at: dict[str, int] = {}
        # The old ledger's holds that were captured by a request that the old ledger never had.
        self.captured_holds: set[str] = set()
        # The old ledger's holds that were seen to end, by a final capture or a void.
        self.ended_holds: set[str] = set()
        # While these are false, a comparison can save its lookups of retries and of transactions.
        self.has_retries = False
        self.has_transactions = False

    def record_transfer(self, now: TransferRecord, then: TransferRecord | None) -> None:
        """Record the new ledger's transfer `now`. `then` is the old ledger's transfer with the same id, or None."""
        self.has_retries |= is_retry(now)
        self.has_transactions |= bool(now.transaction_id)
        if then is None and not now.flags & ADJUST and not self._trusts_ids:
            self._payments.add(now)
        has_new_amount = then is None or then.amount != now.amount
        if has_new_amount and not now.flags & VOID:
            self._pairs.add(now)
        if now.flags & (ADJUST | KEEP_REST):
            changed_at = TIME_MAX if then is None else then.timestamp
            self._hold_changed_at[now.hold_id] = max(changed_at, self._hold_changed_at.get(now.hold_id, 0))

    def record_hold_step(self, step: TransferRecord, *, is_new_capture: bool) -> None:
        """Record a capture or void of one of the old ledger's holds, or the transfer that reserves the hold's rest."""
        # A partial capture or an adjustment is followed by a row for the hold's rest, so the hold has not ended.
        if step.is_successor:
            self.ended_holds.discard(step.hold_id)
        else:
            self.ended_holds.add(step.hold_id)
        if is_new_capture:
            self.captured_holds.add(step.hold_id)

    def has_twin_of(self, lost: TransferRecord) -> bool:
        """Return whether the same amount was paid between the same accounts, under another id."""
        return not lost.flags & ADJUST and lost in self._payments

    def has_used_accounts_of(self, hold: TransferRecord) -> bool:
        """Return whether there is a new payment or hold between the two accounts of this hold, in either direction."""
        return hold in self._pairs

    def has_changed_hold_of(self, lost: TransferRecord) -> bool:
        """Return whether a request that the old ledger never had has changed the hold of this lost transfer.

        For a lost adjustment, also return True if the new ledger already has a change that followed it in the old one.
        """
        if self.has_new_change_of(lost.target_id):
            return True
        return bool(lost.flags & ADJUST) and self._hold_changed_at.get(lost.target_id, 0) > lost.timestamp

    def has_new_change_of(self, hold_id: str) -> bool:
        """Return whether a request that the old ledger never had has adjusted or partly captured this hold."""
        return self._hold_changed_at.get(hold_id) == TIME_MAX

    def has_just_ended(self, hold: TransferRecord) -> bool:
        """Return whether the hold has ended in the live ledger after its transfers were recorded here."""
        return hold.pending_status in ("posted", "voided") and hold.id not in self.ended_holds

    def may_have_captured(self, hold: TransferRecord) -> bool:
        """Return whether this hold may have a capture that the old ledger does not have."""
        if hold.id in self.captured_holds:
            return True
        return self.has_just_ended(hold) and hold.captured != 0


def _accounts_and_amount(payment: TransferRecord) -> Hashable:
    return payment.debit_account, payment.credit_account, payment.amount


def _accounts_in_either_direction(payment: TransferRecord) -> Hashable:
    return tuple(sorted((payment.debit_account, payment.credit_account)))


class _PaymentFilter:
    """A Bloom filter of payments, indexed by `key`, whose memory does not grow with their number.

    About one lookup in ten thousand is a false positive, which only leaves one more payment for the operator to decide.
    """

    def __init__(self, key: Callable[[TransferRecord], Hashable]) -> None:
        self._key = key
        # An anonymous mapping is used, because the system allocates only the pages that are touched.
        self._bits = mmap(-1, _FILTER_BYTES)
        self._has_any = False

    def add(self, payment: TransferRecord) -> None:
        self._has_any = True
        for byte, bit in self._bits_of(payment):
            self._bits[byte] |= bit

    def __contains__(self, payment: TransferRecord) -> bool:
        return self._has_any and all(self._bits[byte] & bit for byte, bit in self._bits_of(payment))

    def _bits_of(self, payment: TransferRecord) -> Iterator[tuple[int, int]]:
        """Yield the byte offset and the mask of each of the payment's bits."""
        number = hash(self._key(payment))
        for part in (number, number >> _POSITION_BITS):
            position = part % (1 << _POSITION_BITS)
            yield position >> 3, 1 << (position & 7)
