"""A worker's chores on old rows: it names those of version 1, and prunes those that were answered long ago."""

from typing import Final

from raftpay.outbox import statements
from raftpay.outbox.names import digest_of, name_rows
from raftpay.outbox.store import OutboxStore

_ROWS_AT_ONCE: Final = 1000


async def tidy[Tx](store: OutboxStore[Tx], keep_s: float) -> bool:
    """Do a share of the chores, and return whether more may be left."""
    if forgotten := await store.run(statements.FORGOTTEN):
        await store.run(statements.WAKE_BEHIND, rows=[[number] for (number,) in forgotten])
    if unnamed := await store.run(statements.UNNAMED, limit=_ROWS_AT_ONCE):
        return await name_rows(store, {id_ for (id_,) in unnamed}) > 0
    return await _prune(store, keep_s) == _ROWS_AT_ONCE


async def _prune[Tx](store: OutboxStore[Tx], keep_s: float) -> int:
    """Shrink the rows of requests, and delete the others. Remember that a loss from before them cannot be checked."""
    keep = min(int(keep_s * 1e9), 2**63 - 1)
    if not (rows := await store.run(statements.PRUNABLE, keep=keep, limit=_ROWS_AT_ONCE)):
        return 0
    requests = [(number, digest_of(body)) for number, kind, body in rows if kind == "request"]
    others = [[number] for number, kind, _ in rows if kind != "request"]
    async with store.transaction() as tx:
        pruned = [*await store.execute(tx, statements.SHRINK, rows=requests)]
        pruned += await store.execute(tx, statements.DELETE, rows=others)
        await store.execute(tx, statements.NOTE_PRUNED, time=max((time for (time,) in pruned), default=0))
    return len(pruned)
