"""Who placed a hold before command version 4, so that a limited caller can settle its own holds and no others.

Such a row has no caller. So until every member has version 4, the leader puts a *mark* in front of the request for each
such hold: an event that always fails, and whose id the ledger therefore keeps among the failed ids. Every release
applies it alike, and it is sealed and backed up with the hold.

1. A mark's id is a hash of the author's prefix, the hold's id, and the timestamp that the hold gets if this very
   request creates it. Sending the id of somebody else's hold again therefore claims nothing.
2. A hold has the prefix "" if a caller without a limit placed it on an account that a limited payer may debit.
3. A token is marked when it is granted. One without a mark is from a release that marked no holds, so it may also
   settle holds without any mark, as it always could. It may not undo such a closing.
4. Between the check of a hold and the moment at which its post or void is applied, nobody else may place a hold with
   that id: see `HoldClaims`.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from raftpay.ledger import Ledger, Transfer, TransferFlag, TransferRecord
from raftpay.ledger.internal import MARK_PREFIX
from raftpay.ledger.logged import encode_events
from raftpay.ledger.slices import Slices
from raftpay.service.requests import CheckedRequest

_CLOSING: Final = TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT
_encode: Final = msgspec.msgpack.Encoder().encode


def _mark_id(*about: str | int | bytes) -> str:
    """Stored ledgers have these ids: the way in which they are made must never change."""
    return MARK_PREFIX + hashlib.sha256(_encode(about)).hexdigest()[:32]


def _mark(mark_id: str) -> Transfer:
    """Voids a transfer that does not exist, which spends its id and changes nothing else."""
    return Transfer(mark_id, "", "", None, flags=int(TransferFlag.VOID_PENDING), target_id=mark_id[:-1])


def _request(events: Sequence[Transfer]) -> bytes:
    return b"\x92\x02" + encode_events(events)


def token_mark(token_hash: bytes) -> CheckedRequest:
    """The request that marks a new token."""
    encoded = _request([_mark(_mark_id(token_hash))])
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), 1)


def with_marks(events: Sequence[Transfer], holds: Sequence[int], prefix: str, time: int) -> bytes:
    """The encoded request: a mark for each hold, then the events. Its length does not depend on the time.

    holds: their places among the events. time: that of the first mark.
    """
    first = time + len(holds)
    marks = [_mark(_mark_id(prefix, events[place].id, first + place)) for place in holds]
    return _request([*marks, *events])


def foreign_hold(ledger: Ledger, holds: Sequence[TransferRecord], prefix: str, token_hash: bytes) -> Slices[str]:
    """The id of one of the holds that the bearer of that token, limited to that prefix, may not settle; "" if none."""
    own = {_mark_id(prefix, hold.id, hold.timestamp): hold for hold in holds}
    token = _mark_id(token_hash)
    found = yield from ledger.queries.failed_among([token, *own])
    for hold in (hold for mark, hold in own.items() if mark not in found):
        if token in found or hold.flags & (_CLOSING | TransferFlag.IMPORTED):
            return hold.id
        account = hold.debit_account
        of_others = [_mark_id(account[:length], hold.id, hold.timestamp) for length in range(len(account) + 1)]
        if (yield from ledger.queries.failed_among(of_others)):
            return hold.id
        yield
    return ""


class HoldClaims:
    """The ids of holds that requests under way place or settle, by the prefix of their callers."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._ids: defaultdict[str, Counter[str]] = defaultdict(Counter)
        # Of requests whose calls have ended while they were in the log: their time, prefix and ids.
        self._undecided: list[tuple[int, str, Collection[str]]] = []

    def try_claim(self, prefix: str, ids: Collection[str]) -> bool:
        """Claims all or, if callers with another prefix have claimed one of them, none."""
        undecided, self._undecided = self._undecided, []
        for time, owner, claimed in undecided:
            self.release(owner, claimed, at=time)
        if any(other != prefix and not theirs.keys().isdisjoint(ids) for other, theirs in self._ids.items()):
            return False
        self._ids[prefix].update(ids)
        return True

    def release(self, prefix: str, ids: Collection[str], *, at: int) -> None:
        """at: the request's time in the log, 0 for none. Once the ledger is past it, its fate is decided."""
        if at > self._ledger.time:
            self._undecided.append((at, prefix, ids))
            return
        claimed = self._ids[prefix]
        for id_ in ids:
            claimed[id_] -= 1
            if not claimed[id_]:
                del claimed[id_]
        if not claimed:
            del self._ids[prefix]
