"""Finds the waiting entry that opens a request's account or makes its target, which the request must not overtake.

Only an entry with a lower number counts. Entries of one key go in that order too, so no two can wait for each other.
"""

import json
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from raftpay import Account, RaftpayError, Transaction
from raftpay.model.fields import is_id
from raftpay.outbox import statements
from raftpay.outbox.entries import Freeze, OutboxEntry, Request, transfers_in
from raftpay.outbox.names import account_name, with_ids
from raftpay.outbox.store import OutboxStore

# How the id of a leg ends, unless the application has chosen that id.
_PLACE_OF_LEG: Final = re.compile(r"/\d+$")


class Blocker(NamedTuple):
    number: int
    key: str


async def find_blockers[Tx](store: OutboxStore[Tx], tx: Tx, entries: Iterable[OutboxEntry]) -> dict[int, Blocker]:
    """Return a blocker for each of these entries that has any, by the entry's number."""
    requests = {entry.number: request for entry in entries if (request := _try_request(entry))}
    needed = {number: _needed_names(request) for number, request in requests.items()}
    if not (names := set[str]().union(*needed.values())):
        return {}
    rows = await store.execute(tx, statements.FIND_MAKERS, rows=with_ids(names))
    known = {name for *_, name in rows}
    makers = [(name, Blocker(number, key)) for number, key, state, name in rows if state == "waiting"]
    targets = {target for request in requests.values() for target in _targets(request)}
    if unknown := {target for target in targets if known.isdisjoint(_names_of_makers(target))}:
        makers += await _makers_of_legs(store, tx, unknown, before=max(requests))
    first = dict(sorted(makers, reverse=True))
    blockers = {
        number: [first[name] for name in names & first.keys() if first[name].number < number]
        for number, names in needed.items()
    }
    return {number: max(earlier) for number, earlier in blockers.items() if earlier}


async def _makers_of_legs[Tx](
    store: OutboxStore[Tx], tx: Tx, ids: set[str], *, before: int
) -> list[tuple[str, Blocker]]:
    """Search the older waiting transactions for legs with these ids. A worker takes the oldest first, so few wait."""
    texts = [[f'{{"id":{json.dumps(id_)}'] for id_ in ids]
    entries = [
        OutboxEntry(*row) for row in await store.execute(tx, statements.WAITING_WITH_TEXT, rows=texts, number=before)
    ]
    return [
        (leg.id, Blocker(entry.number, entry.key))
        for entry in entries
        if isinstance(request := _try_request(entry), Transaction)
        for leg in request.legs
        if leg.id in ids
    ]


def _try_request(entry: OutboxEntry) -> Request | None:
    """Return None for an event. The same goes for a row that cannot be read, whose error the sender reports."""
    try:
        return entry.request if entry.kind in ("request", "freeze") else None
    except RaftpayError, ValueError:
        return None


def _targets(request: Request) -> set[str]:
    return {transfer.target_id for transfer in transfers_in(request) if is_id(transfer.target_id)}


def _names_of_makers(target: str) -> set[str]:
    return {target, _PLACE_OF_LEG.sub("", target)}


def _needed_names(request: Request) -> set[str]:
    if isinstance(request, Account | Freeze):
        return {account_name(request.id)} if isinstance(request, Freeze) else set()
    accounts = {id_ for leg in transfers_in(request) for id_ in (leg.debit_account, leg.credit_account)}
    names = {name for target in _targets(request) for name in _names_of_makers(target)}
    if isinstance(request, Transaction):
        accounts |= {condition.account_id for condition in request.conditions}
        names.add(request.reverses)
    # A text that is no id gets its refusal from the ledger, and the database might not even take it.
    return {name for name in names if is_id(name)} | {account_name(id_) for id_ in accounts if is_id(id_)}
