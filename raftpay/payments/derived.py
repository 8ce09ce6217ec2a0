"""The ids that release a4edf80 gave to lines without one. Payments made with them are in ledgers, so this is a format.

    id = UUIDv8 of BLAKE2b-128, person "raftpay pay id 1", over msgpack(name) + msgpack(content),
         and for the k-th repetition of a line in the file (k = 1, 2, …) + msgpack(k)

The name is that of --run, or else of the file without its folder. adopting.py looks for these ids in the ledger.
"""

from array import array
from hashlib import blake2b
from typing import Final

import msgspec

from raftpay.ledger import Transfer, TransferRecord

_ID_BYTES: Final = 16
_PERSON: Final = b"raftpay pay id 1"
_SLOTS_AT_FIRST: Final = 256
# RFC 9562: the digit that holds a UUID's variant, by the digit of the hash in its place.
_VARIANT: Final = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))

_encode: Final = msgspec.msgpack.Encoder().encode


def content_of(payment: Transfer | TransferRecord) -> bytes:
    """Everything in a line except its id and its metadata."""
    return _encode(
        (
            payment.debit_account,
            payment.credit_account,
            payment.amount,
            payment.currency,
            payment.code,
            payment.flags,
            payment.reference,
            payment.timeout_s,
        )
    )


class DerivedIds:
    """Gives ids to the lines of one file, in their order."""

    def __init__(self, name: str) -> None:
        self._of_name = blake2b(_encode(name), digest_size=_ID_BYTES, person=_PERSON)
        # By the first digit of the hash. A single table would need half as much again while it grows.
        self._seen = {digit: _Repetitions() for digit in _VARIANT}

    def id_of(self, payment: Transfer) -> str:
        """The id of the next line that has none."""
        of_line = self._of_name.copy()
        of_line.update(content_of(payment))
        digits = of_line.hexdigest()
        if repetition := self._seen[digits[0]].count(int(digits[:16], 16)):
            of_line.update(_encode(repetition))
            digits = of_line.hexdigest()
        return f"{digits[:8]}-{digits[8:12]}-8{digits[13:16]}-{_VARIANT[digits[16]]}{digits[17:20]}-{digits[20:]}"


class _Repetitions:
    """Counts how often each 64-bit key was seen, in 12 to 24 bytes a key. A set takes five times that."""

    def __init__(self) -> None:
        # Open addressing; 0 is an empty slot, and at most two thirds are taken.
        self._slots = array("Q", bytes(8 * _SLOTS_AT_FIRST))
        self._taken = 0
        # Keys seen more than once: how often beyond the first.
        self._again: dict[int, int] = {}

    def count(self, key: int) -> int:
        """How often the key was given before this time."""
        key = key or 1
        slot = key & (len(self._slots) - 1)
        if self._slots[slot]:
            slot = self._slot_of(key)
        if self._slots[slot]:
            self._again[key] = repetition = self._again.get(key, 0) + 1
            return repetition
        self._slots[slot] = key
        self._taken += 1
        if self._taken * 3 > len(self._slots) * 2:
            old, self._slots = self._slots, array("Q", bytes(16 * len(self._slots)))
            for each in filter(None, old):
                self._slots[self._slot_of(each)] = each
        return 0

    def _slot_of(self, key: int) -> int:
        slots, mask = self._slots, len(self._slots) - 1
        slot = key & mask
        while slots[slot] and slots[slot] != key:
            slot = (slot + 1) & mask
        return slot
