"""Reads and writes transactions, transfers and accounts as JSON Lines, which can express more than a CSV file.

`raftpay transaction load` reads this format, and `raftpay reconcile` writes it. Each line is an object with a single
key that names the kind of event.
"""

import json
from collections import Counter
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import Struct

from raftpay.app.requests import Event as Event
from raftpay.app.requests import TransactionSettlement, account_of, transaction_of, transfer_of
from raftpay.app.views import names_of
from raftpay.errors import ConfigError, Rejected
from raftpay.ledger import Account, AccountFlag, Condition, Transaction, Transfer, TransferFlag

_KINDS: Final[dict[str, type[Event]]] = {"transaction": Transaction, "transfer": Transfer, "account": Account}
_LISTS: Final[dict[str, type[Struct]]] = {"legs": Transfer, "conditions": Condition}
# In JSON, the name of each amount field gets the suffix "_minor", because a bare 1234 could mean 1234.00 or 12.34.
_NAMES: Final = {name: f"{name}_minor" for name in ("amount", "overdraft_limit", "balance_min", "balance_max")}


def _name_of(kind: type[Struct]) -> str:
    """Return the word for this kind of event in JSON and in error messages.

    "ending" stands for the post or void of a pending transaction, and is meant for messages only. In a file, such an
    event is a "transaction" with the key "posts" or "voids".
    """
    return "ending" if kind is TransactionSettlement else kind.__name__.lower()


def line_of(event: Event) -> str:
    """Encode an event as one line of JSON, without the line break."""
    return msgspec.json.encode({_name_of(type(event)): _written(event)}).decode()


def event_in(line: str) -> Event:
    """Parse one line of JSON into an event. Raises ConfigError if the line is invalid."""
    try:
        found = msgspec.json.decode(line, type=dict[str, dict[str, Any]])
        _check_keys(line)
        if len(found) != 1 or (kind := next(iter(found))) not in _KINDS:
            raise ValueError(f"found the keys {list(found)}, expected one of {', '.join(_KINDS)}")
        if not found[kind].get("id"):
            raise ValueError(f"the {kind} has no id, so running the file again would make it again")
        is_settlement = kind == "transaction" and any(found[kind].get(key) is not None for key in ("posts", "voids"))
        event: Event = _read(TransactionSettlement if is_settlement else _KINDS[kind], found[kind])
    except (ValueError, RecursionError, Rejected) as error:
        raise ConfigError(str(error)) from error
    return event


def _reject_duplicate_keys(pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError(
            f"the key {Counter(key for key, _ in pairs).most_common(1)[0][0]!r} stands twice in one object"
        )


_check_keys: Final = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys).decode


def _flag_kind(kind: type[Struct]) -> type[AccountFlag | TransferFlag]:
    return AccountFlag if kind is Account else TransferFlag


def _written(event: Struct) -> dict[str, object]:
    fields: dict[str, object] = {}
    for name, value in msgspec.structs.asdict(event).items():
        if name == "flags" and value:
            fields[name] = names_of(_flag_kind(type(event)), value)
        elif name in _LISTS and value:
            fields[name] = [*map(_written, value)]
        elif value or (value == 0 and name in ("amount", "balance_min", "balance_max")):
            fields[_NAMES.get(name, name)] = value
    return fields


@cache
def _keys(kind: type[Struct]) -> dict[str, msgspec.structs.FieldInfo]:
    """Return the field that each JSON key of this kind of event stands for."""
    known = {_NAMES.get(field.name, field.name): field for field in msgspec.structs.fields(kind)}
    if kind is Transaction:
        # A Transaction has no such field, but a line may give one value date for all its legs.
        known["value_date"] = _keys(Transfer)["value_date"]
    return known


@cache
def _nullable(kind: type[Struct]) -> set[str]:
    """Return the JSON keys that may be null, which means "not given".

    A Transaction and a TransactionSettlement share one JSON form, so each accepts the other's keys if they are null.
    """
    return (
        {*_keys(Transaction), *_keys(TransactionSettlement)}
        if kind in (Transaction, TransactionSettlement)
        else set(_keys(kind))
    )


def _read(kind: type[Struct], given: dict[str, Any]) -> Any:
    known = _keys(kind)
    fields: dict[str, object] = {}
    for key, value in given.items():
        if value is None and key in _nullable(kind):
            continue
        if key not in known:
            raise ValueError(f"found {key!r} in {_name_of(kind)}, expected {', '.join(known)}")
        try:
            fields[known[key].name] = _value(kind, key, value, known[key].type)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from error
    if kind is Transfer:
        return transfer_of(fields)
    if kind is Transaction:
        return transaction_of(fields)
    for key, field in known.items():
        if field.required and field.name not in fields:
            raise ValueError(f"{_name_of(kind)} lacks {key}")
    return account_of(fields, is_from_file=True) if kind is Account else kind(**fields)


def _value(kind: type[Struct], key: str, value: object, expected: Any) -> object:
    if key in _LISTS:
        return [_read(_LISTS[key], item) for item in msgspec.convert(value, list[dict[str, Any]])]
    if key != "flags":
        return msgspec.convert(value, expected)
    names = set(msgspec.convert(value, list[str]))
    known = [name.lower() for name in _flag_kind(kind).__members__]
    if unknown := names.difference(known):
        raise ValueError(f"found {min(unknown)!r}, expected {', '.join(known)}")
    return names
