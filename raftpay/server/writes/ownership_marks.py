"""Finds out who placed a hold from before command version 4, whose row does not say.

Release 0.2.0 put an *ownership mark* in front of the request for each hold. A mark is a transfer that always fails, so
that the ledger keeps its id among the failed ids, and archives it with the hold.

1. A mark's id is a hash of the caller's prefix, the hold's id, and the timestamp that the hold gets if this very
   request creates it. So resending the id of somebody else's hold does not claim that hold.
2. If an unlimited caller places a hold on a limited payer's account, the mark uses the prefix "".
3. A token also gets a mark when it is granted. A token without one comes from a release that marked no holds. It can
   still settle unmarked holds, except for holds that close an account or were imported.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec

from raftpay.ledger import Ledger, Transfer, TransferRecord
from raftpay.ledger.command_codec import encode_events
from raftpay.ledger.flags import CLOSING, IMPORTED, VOID
from raftpay.ledger.internal_accounts import MARK_PREFIX
from raftpay.ledger.slices import Slices
from raftpay.server.writes.requests import CheckedRequest

_encode: Final = msgspec.msgpack.Encoder().encode


def _mark_id(*about: str | int | bytes) -> str:
    """Return the id of a mark that records who owns a hold. Ledgers store these ids, so never change the formula."""
    return MARK_PREFIX + hashlib.sha256(_encode(about)).hexdigest()[:32]


def _mark(mark_id: str) -> Transfer:
    """Return a transfer that always fails, so that the ledger stores `mark_id` among its failed ids."""
    return Transfer(mark_id, "", "", None, flags=VOID, target_id=mark_id[:-1])


def token_mark(token_hash: bytes) -> CheckedRequest:
    """Return the request that bars a new token from settling old holds, which do not record who placed them."""
    encoded = b"\x92\x02" + encode_events([_mark(_mark_id(token_hash))])
    return CheckedRequest(msgspec.Raw(encoded), len(encoded), 1)


def foreign_hold(ledger: Ledger, holds: Sequence[TransferRecord], prefix: str, token_hash: bytes) -> Slices[str]:
    """Return the id of one of `holds` that this caller is not allowed to post or void, or "" if it may settle all."""
    own = {_mark_id(prefix, hold.id, hold.timestamp): hold for hold in holds}
    token = _mark_id(token_hash)
    found = yield from ledger.queries.failed_among([token, *own])
    for hold in (hold for mark, hold in own.items() if mark not in found):
        if token in found or hold.flags & (CLOSING | IMPORTED):
            return hold.id
        account = hold.debit_account
        of_others = [_mark_id(account[:length], hold.id, hold.timestamp) for length in range(len(account) + 1)]
        if (yield from ledger.queries.failed_among(of_others)):
            return hold.id
        yield
    return ""
