"""Transactions, transfers and accounts as lines of JSON, which can say all that a CSV file cannot.

`raftpay transaction load` reads them, and `raftpay reconcile` writes them. A line is an object with one key, its kind.
"""

from enum import IntFlag
from typing import Any, Final

import msgspec
from msgspec import Struct

from raftpay.errors import ConfigError
from raftpay.ledger import Account, AccountFlag, Condition, Transaction, Transfer, TransferFlag

Event = Account | Transfer | Transaction

_KINDS: Final[dict[str, type[Event]]] = {"transaction": Transaction, "transfer": Transfer, "account": Account}
_LISTS: Final[dict[str, type[Struct]]] = {"legs": Transfer, "conditions": Condition}
# With their unit, because 1234 could mean 1234.00 or 12.34.
_NAMES: Final = {name: f"{name}_minor" for name in ("amount", "overdraft_limit", "balance_min", "balance_max")}
# A post, void or reversal may leave these out, and any leg its id.
_OPTIONAL: Final = {"id": "", "debit_account": "", "credit_account": "", "amount": None}
_MIRROR: Final = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS


def line_of(event: Event) -> str:
    """Without the line break."""
    return msgspec.json.encode({type(event).__name__.lower(): _written(event)}).decode()


def event_in(line: str) -> Event:
    """Raises ConfigError."""
    try:
        found = msgspec.json.decode(line, type=dict[str, dict[str, Any]])
        if len(found) != 1 or (kind := next(iter(found))) not in _KINDS:
            raise ValueError(f"found the keys {list(found)}, expected one of {', '.join(_KINDS)}")
        if not found[kind].get("id"):
            raise ValueError(f"the {kind} has no id, so running the file again would make it again")
        event: Event = _read(_KINDS[kind], found[kind])
    except (ValueError, RecursionError) as error:  # ValueError: msgspec's errors too
        raise ConfigError(str(error)) from error
    return event


def _flag_kind(kind: type[Struct]) -> type[IntFlag]:
    return AccountFlag if kind is Account else TransferFlag


def _written(event: Struct) -> dict[str, object]:
    fields: dict[str, object] = {}
    for name, value in msgspec.structs.asdict(event).items():
        if name == "flags" and value:
            fields[name] = [str(flag.name).lower() for flag in _flag_kind(type(event))(value)]
        elif name in _LISTS and value:
            fields[name] = [*map(_written, value)]
        elif value or (value == 0 and name in ("amount", "balance_min", "balance_max")):
            fields[_NAMES.get(name, name)] = value
    return fields


def _read(kind: type[Struct], given: dict[str, Any]) -> Any:  # Any: what JSON carries; one of that kind
    known = {_NAMES.get(field.name, field.name): field for field in msgspec.structs.fields(kind)}
    fields: dict[str, object] = dict(_OPTIONAL) if kind is Transfer else {}
    for key, value in given.items():
        if key not in known:
            raise ValueError(f"found {key!r} in {kind.__name__.lower()}, expected {', '.join(known)}")
        try:
            fields[known[key].name] = _value(kind, key, value, known[key].type)
        except ValueError as error:
            raise ValueError(f"{key}: {error}") from error
    if missing := [key for key, field in known.items() if field.required and field.name not in fields]:
        raise ValueError(f"{kind.__name__.lower()} lacks {missing[0]}")
    event = kind(**fields)
    if (
        isinstance(event, Account)
        and "overdraft_limit" in fields
        and (event.overdraft_limit or not event.flags & _MIRROR)
    ):
        # A limit, also one of 0, means nothing without its flag.
        return msgspec.structs.replace(event, flags=event.flags | AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS.value)
    return event


def _value(kind: type[Struct], key: str, value: object, expected: Any) -> object:  # Any: a type expression
    if key in _LISTS:
        return [_read(_LISTS[key], item) for item in msgspec.convert(value, list[dict[str, Any]])]
    if key != "flags":
        return msgspec.convert(value, expected)
    flags = {name.lower(): int(flag) for name, flag in _flag_kind(kind).__members__.items()}
    names = set(msgspec.convert(value, list[str]))
    if not names <= flags.keys():
        raise ValueError(f"found {min(names - flags.keys())!r}, expected {', '.join(flags)}")
    return sum(flags[name] for name in names)
