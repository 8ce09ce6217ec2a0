"""Gives each id one entry, by a unique column, the row's *name*.

The name of a transfer or a transaction is its id. Accounts have ids of their own in the ledger, so the name of one is
`account ID`, which no id can be. Pruning keeps the row and a digest of its request, so such a name is never free
again. A freeze is named `freeze ACCOUNT ID` until it is pruned, with a random id if it has none.

Version 1 of the tables has no names, and can hold one id several times. A process of that version may also still be
adding rows. `add` finds those rows by their ids, and none is sent before `name_rows` has seen it.
"""

import hashlib
import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from raftpay import Account, RaftpayError, from_json, new_id
from raftpay.model.fields import is_id
from raftpay.outbox import statements
from raftpay.outbox.entries import Freeze, IdTaken, OutboxEntry, OutboxError, Request
from raftpay.outbox.records import amount_of
from raftpay.outbox.store import OutboxStore, log

# The result of a row of version 1 that repeats another's request, but has another handler or other data.
REPEAT_WITH_OTHER_WORK: Final = "added_twice"
_ACCOUNT: Final = "account "
_PAGE: Final = 1000


class _NamedRow(Struct, frozen=True):
    """A row that has a name, or would get it. `stored_digest` is None unless the row is pruned."""

    entry: OutboxEntry
    stored_digest: str | None
    has_name: bool
    as_paid: str | None = None

    @property
    def digest(self) -> str:
        return self.stored_digest or digest_of(self.entry.body)

    @property
    def rank(self) -> tuple[bool, bool, bool, int]:
        """Of the rows with one id, that with the lowest rank is its entry."""
        return not self.has_name, self.entry.state != "done", self.entry.state != "waiting", self.entry.number


def account_name(id_: str) -> str:
    return _ACCOUNT + id_


def name_of(request: Request) -> str:
    if isinstance(request, Freeze):
        return f"freeze {request.id} {request.freeze_id or new_id()}"
    return account_name(str(request.id)) if isinstance(request, Account) else str(request.id)


def with_ids(names: Collection[str]) -> list[tuple[str, str]]:
    """Return what the statements that find rows by their names take."""
    return [(name, name.removeprefix(_ACCOUNT)) for name in names]


def digest_of(body: str) -> str:
    """Return a text that is the same for equal requests, whatever the order of their metadata. It is stored."""

    def without_empty_metadata(fields: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in fields.items() if value != {}}

    try:
        body = json.dumps(json.loads(body, object_hook=without_empty_metadata), sort_keys=True)
    except ValueError:
        log.warning("a row of the outbox has no JSON as its request: %.80r", body)
    return hashlib.blake2b(body.encode(), digest_size=16).hexdigest()


async def _find[Tx](store: OutboxStore[Tx], tx: Tx, names: Collection[str]) -> dict[str, list[_NamedRow]]:
    """Return the rows of each of these names that has any. The first of each list is the name's entry."""
    rows: dict[str, list[_NamedRow]] = defaultdict(list)
    for *fields, digest, has_name, as_paid, name in await store.execute(tx, statements.FIND, rows=with_ids(names)):
        rows[name].append(_NamedRow(OutboxEntry(*fields), digest, bool(has_name), as_paid))
    return {name: sorted(rows[name], key=lambda row: row.rank) for name in names if name in rows}


async def add_once[Tx](store: OutboxStore[Tx], tx: Tx, entry: OutboxEntry, name: str, **columns: object) -> OutboxEntry:
    """Store the entry, or return the one that has its name. `columns` are those that an OutboxEntry lacks."""
    values = {field: getattr(entry, field) for field in ("key", "kind", "request_id", "body", "handler")}
    if added := await store.execute(tx, statements.ADD, **values, **columns, name=name, data=entry.data_json):
        return replace(entry, number=added[0][0], added_at=added[0][1])
    return _same(entry, name, {}, await _find(store, tx, [name]))


async def add_all[Tx](
    store: OutboxStore[Tx], tx: Tx, entries: Sequence[OutboxEntry], names: Sequence[str], **columns: object
) -> list[OutboxEntry]:
    """Do what `add_once` does for each entry, all of which have one handler. After IdTaken, none has been added."""
    first: dict[str, OutboxEntry] = {}
    for name, entry in zip(names, entries, strict=True):
        first.setdefault(name, entry)
    added: dict[str, OutboxEntry] = {}
    earlier: dict[str, list[_NamedRow]] = {}
    for page in batched(first.items(), _PAGE, strict=False):
        rows = [(name, entry.request_id, place, entry.kind, entry.body) for place, (name, entry) in enumerate(page)]
        for name, number, added_at in await store.execute(tx, statements.ADD_MANY, rows=rows, **columns):
            added[name] = replace(first[name], number=number, added_at=added_at)
        if others := [name for name, _ in page if name not in added]:
            earlier |= await _find(store, tx, others)
    try:
        return [
            added[name] if name in added and entry.body == added[name].body else _same(entry, name, added, earlier)
            for name, entry in zip(names, entries, strict=True)
        ]
    except OutboxError:
        for numbers in batched(([entry.number] for entry in added.values()), _PAGE, strict=False):
            await store.execute(tx, statements.TAKE_BACK, rows=numbers)
        raise


def _same(
    entry: OutboxEntry, name: str, added: dict[str, OutboxEntry], rows: dict[str, list[_NamedRow]]
) -> OutboxEntry:
    """Return the entry that has the name already. Raises IdTaken if its request is another one."""
    if name not in added and name not in rows:
        raise OutboxError(f"the entry of {entry.request_id} was deleted a moment ago. Add the request again")
    row = _NamedRow(added[name], None, has_name=True) if name in added else rows[name][0]
    if row.digest != digest_of(entry.body):
        raise IdTaken(
            f"the outbox has a different request under the id {entry.request_id}. Nothing was added. If you mean "
            "another request, give it another id"
        )
    return row.entry


async def try_get[Tx](store: OutboxStore[Tx], tx: Tx, id_: str) -> OutboxEntry | None:
    """Return the entry of the payment with this id, or else that of the account."""
    rows = await _find(store, tx, [id_, account_name(id_)]) if is_id(id_) else {}
    return next((first.entry for first, *_ in rows.values()), None)


async def name_rows[Tx](store: OutboxStore[Tx], ids: Collection[str]) -> int:
    """Name the rows of version 1 that have these ids, and return their number."""
    async with store.transaction() as tx:
        by_name = await _find(store, tx, {name for id_ in ids for name in (id_, account_name(id_))})
    changes = [change for name, rows in by_name.items() for change in _changes_for(name, rows)]
    return len(await store.run(statements.NAME, rows=changes))


def _changes_for(name: str, rows: list[_NamedRow]) -> Iterator[tuple[int, str, str, str, int | None]]:
    """Yield the number, name, handler, result and amount of each row that has no name.

    A further row of an id is still sent, because the ledger pays the id once and later rows may need this one. But it
    does not repeat another row's handler.
    """
    for row in rows:
        if row.has_name:
            continue
        entry, handler, result = row.entry, row.entry.handler, ""
        if entry.state == "waiting" and handler and (handled := _handled_twins(row, rows)):
            is_same_work = any((twin.handler, twin.data_json) == (handler, entry.data_json) for twin in handled)
            handler, result = ("", "") if is_same_work else (handler, REPEAT_WITH_OTHER_WORK)
        yield entry.number, name if row is rows[0] else f"duplicate {entry.number}", handler, result, _amount_of(row)


def _amount_of(row: _NamedRow) -> int | None:
    """Version 1 has not stored the amount of a capture or a refund that names none."""
    with suppress(RaftpayError):
        if row.entry.state == "done":
            return amount_of(from_json(row.as_paid or row.entry.body))
    return None


def _handled_twins(row: _NamedRow, rows: list[_NamedRow]) -> list[OutboxEntry]:
    """Return the other entries with an equal request whose handlers have got the ledger's answer, or will get it."""
    return [
        other.entry
        for other in rows
        if other.entry.state in ("done", "declined") or (other.entry.state == "waiting" and other.rank < row.rank)
        if other.entry.handler and other.digest == row.digest
    ]
