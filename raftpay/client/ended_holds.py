"""Finds the retried holds that reserve nothing any more, so that their callers are not told of a success.

The ledger answers the retry of a hold with `exists`, whatever has become of the hold. A job that took this for a
success would work with nothing reserved. So creation.py replaces that result if the hold has expired or was voided
without paying anything. The same goes for a transaction whose legs are all such holds.

Two kinds of hold keep `exists`, because their callers expect no reservation: an imported one, which is history, and one
that the same call voids.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import batched, chain
from typing import Final

from raftpay.ledger import Account, CreateTransferResult, Transaction, TransactionRecord, Transfer, TransferRecord
from raftpay.ledger.events import leg_id
from raftpay.ledger.flags import IMPORTED, PENDING, VOID

type TransferLookup = Callable[..., Awaitable[list[TransferRecord | None]]]

_EXISTS: Final = int(CreateTransferResult.EXISTS)
_RESULTS: Final = {
    "expired": CreateTransferResult.PENDING_TRANSFER_EXPIRED,
    "voided": CreateTransferResult.PENDING_TRANSFER_ALREADY_VOIDED,
}
# This many records fit into a reply, even with the most metadata.
_IDS_PER_LOOKUP: Final = 256
# Each lookup gets at least this much time, even if the write has used up the deadline.
_LOOKUP_S_MIN: Final = 0.001


def retried_holds(events: Sequence[Account | Transfer | Transaction], numbers: bytes) -> dict[int, list[str]]:
    """Return the ids of the holds of each event that only places holds and has the result `exists`, by its position."""
    if _EXISTS not in numbers:
        return {}
    holds: dict[int, list[str]] = {}
    voided_ids = set[str]()
    for position, (event, number) in enumerate(zip(events, numbers, strict=True)):
        if number != _EXISTS or isinstance(event, Account):
            continue
        legs = event.legs if isinstance(event, Transaction) else [event]
        if legs and all(leg.flags & (PENDING | IMPORTED) == PENDING for leg in legs):
            holds[position] = [str(leg.id or leg_id(event.id, index)) for index, leg in enumerate(legs)]
        else:
            voided_ids.update(str(leg.target_id) for leg in legs if leg.flags & VOID)
    return {position: ids for position, ids in holds.items() if voided_ids.isdisjoint(ids)}


async def find_ended(
    look_up: TransferLookup, holds: dict[int, list[str]], ends_s: float, returned: object
) -> dict[int, CreateTransferResult]:
    """Return the refusal for each position whose holds have all ended without paying. Raises ClientError.

    `holds` comes from `retried_holds`. `ends_s` is the call's deadline on the event loop's clock. `returned` is the
    record that the node has returned with the result, if any (record_client.py). It saves the lookup.
    """
    clock = asyncio.get_running_loop().time
    records: list[TransferRecord | None] = []
    if isinstance(returned, TransferRecord):
        records.append(returned)
    elif isinstance(returned, TransactionRecord):
        records += returned.legs
    else:
        for ids in batched(chain.from_iterable(holds.values()), _IDS_PER_LOOKUP, strict=False):
            records += await look_up(ids, deadline_s=max(ends_s - clock(), _LOOKUP_S_MIN))
    refusals = {
        hold.id: _RESULTS[hold.pending_status]
        for hold in records
        if hold is not None and not hold.captured and hold.pending_status in _RESULTS
    }
    return {position: refusals[ids[0]] for position, ids in holds.items() if all(id_ in refusals for id_ in ids)}
