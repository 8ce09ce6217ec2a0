"""Records who placed a hold, in a ledger whose command version is below 4.

Holds from before version 4 do not record who placed them. So until every member has version 4, the leader puts an
*ownership mark* in front of the request for each hold. A mark is a transfer that always fails, so that the ledger keeps
its id among the failed ids. Every release applies a mark alike, and it is archived and backed up with the hold.

1. A mark's id is a hash of the caller's prefix, the hold's id, and the timestamp that the hold gets if this very
   request creates it. So resending the id of somebody else's hold does not claim that hold.
2. If an unlimited caller places a hold on a limited payer's account, the mark uses the prefix "".
3. A token also gets a mark when it is granted. A token without one comes from a release that marked no holds. It can
   still settle unmarked holds, except for holds that close an account or were imported.
4. From the check of a post or void until it is applied, nobody else can place a hold with its target's id. `HoldClaims`
   ensures this.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftpay.config import COMMAND_OVERHEAD_BYTES_MAX, ClusterConfig
from raftpay.ledger import Ledger, Transfer, TransferFlag, TransferRecord
from raftpay.ledger.command_codec import encode_events
from raftpay.ledger.internal_accounts import MARK_PREFIX
from raftpay.ledger.slices import Slices
from raftpay.server.calls import TOO_LARGE, Call, CallProxy
from raftpay.server.requests import CheckedRequest

_PENDING: Final = int(TransferFlag.PENDING)
_CLOSING: Final = TransferFlag.CLOSING_DEBIT | TransferFlag.CLOSING_CREDIT
_encode: Final = msgspec.msgpack.Encoder().encode


def _mark_id(*about: str | int | bytes) -> str:
    """Return the id of a mark that records who owns a hold. Ledgers store these ids, so never change the formula."""
    return MARK_PREFIX + hashlib.sha256(_encode(about)).hexdigest()[:32]


def _mark(mark_id: str) -> Transfer:
    """Return a transfer that always fails, so that the ledger stores `mark_id` among its failed ids."""
    return Transfer(mark_id, "", "", None, flags=int(TransferFlag.VOID_PENDING), target_id=mark_id[:-1])


def _request(events: Sequence[Transfer]) -> bytes:
    return b"\x92\x02" + encode_events(events)


def token_mark(token_hash: bytes) -> CheckedRequest:
    """Return the request that bars a new token from settling old holds, which do not record who placed them."""
    encoded = _request([_mark(_mark_id(token_hash))])
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), 1)


def with_marks(events: Sequence[Transfer], holds: Sequence[int], prefix: str, time: int) -> bytes:
    """Encode the events as a request, preceded by one mark for each hold. A mark records who placed the hold.

    `holds` are indexes into `events`, and `time` is the first mark's timestamp. The length of the result does not
    depend on `time`.
    """
    first = time + len(holds)
    marks = [_mark(_mark_id(prefix, events[place].id, first + place)) for place in holds]
    return _request([*marks, *events])


def foreign_hold(ledger: Ledger, holds: Sequence[TransferRecord], prefix: str, token_hash: bytes) -> Slices[str]:
    """Return the id of one of `holds` that this caller is not allowed to post or void, or "" if it may settle all."""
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
    """Locks the ids of the holds that running requests place or settle, so that two callers cannot race for an id."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._ids: defaultdict[str, Counter[str]] = defaultdict(Counter)
        # These are (timestamp, prefix, ids) of requests whose call has ended but whose log entry may still commit.
        self._undecided: list[tuple[int, str, Collection[str]]] = []

    def try_claim(self, prefix: str, ids: Collection[str]) -> bool:
        """Claim all the ids and return True, or claim none if a caller with another prefix has claimed any."""
        undecided, self._undecided = self._undecided, []
        for time, owner, claimed in undecided:
            self.release(owner, claimed, at=time)
        if any(other != prefix and not theirs.keys().isdisjoint(ids) for other, theirs in self._ids.items()):
            return False
        self._ids[prefix].update(ids)
        return True

    def release(self, prefix: str, ids: Collection[str], *, at: int) -> None:
        """Release the locks on `ids`, but not before the ledger's time reaches `at`.

        `at` is the request's timestamp in the log, after which its outcome is certain. Pass 0 to release at once.
        """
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


class MarkedWrite(CallProxy):
    """Wraps a create_transfers call to which ownership marks are added, and removes their results from the reply.

    `holds` are the indexes of the events that get a mark. `release` unlocks the hold ids, given the request's timestamp
    or 0. `shown` turns the ledger's results into those that the caller may see.
    """

    def __init__(
        self, call: Call, events: list[Transfer], holds: list[int], prefix: str, release: Callable[[int], None]
    ) -> None:
        super().__init__(call)
        self._release, self._time = release, 0
        self.events, self.holds, self.prefix = events, holds, prefix
        self.shown: Callable[[bytes], bytes] = bytes

    def encoded_at(self, time: int) -> msgspec.Raw:
        self._time = time
        return msgspec.Raw(with_marks(self.events, self.holds, self.prefix, time))

    def try_mark(self, request: CheckedRequest, config: ClusterConfig) -> CheckedRequest | None:
        """Return the request with its marks, or refuse this call and return None if that is too large."""
        # Set `encoded_at` even if no hold gets a mark: it also records the timestamp at which the id locks end.
        if not any(event.target_id or event.flags & _PENDING for event in self.events):
            return request
        size_bytes = len(self.encoded_at(0))
        if size_bytes > config.entry_bytes_max - COMMAND_OVERHEAD_BYTES_MAX:
            self.refuse(TOO_LARGE, "these holds do not fit into one log entry (message_bytes_max): send fewer")
            return None
        count = len(self.holds) + request.event_count
        return replace(request, size_bytes=size_bytes, event_count=count, encoded_at=self.encoded_at)

    def answer(self, reply: object, *, size_bytes_max: int | None = None) -> None:
        assert isinstance(reply, tuple), "group commit answers with a time and the results"
        (time, results), marks = reply, len(self.holds)
        self.is_open = False
        self._release(0)
        self._call.answer((time + marks, self.shown(results[marks:])))

    def refuse(self, code: str, message: str, *, leader: str | None = None) -> None:
        self._release(self._time)
        super().refuse(code, message, leader=leader)
