"""The JSON form of a request, which an application stores in its own database until the ledger has answered.

Fields and flags are stored by name, so that every later release can read them. Fields with default values are left out,
so an older release can read any request that uses no newer feature. Amounts and times are strings, because many JSON
tools round large integers. For example:

    {"type":"transfer","id":"t1","debit_account":"a","credit_account":"b","amount":"500","flags":["pending"]}
"""

import json
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import Struct

from raftpay.client.arguments import ACCOUNT_FLAG_IN_TRANSFER, check_fields, fields_of, invalid
from raftpay.model import Account, AccountFlag, Condition, Transaction, Transfer, TransferFlag

_TYPES: Final[dict[str, type[Account | Transfer | Transaction]]] = {
    "account": Account,
    "transfer": Transfer,
    "transaction": Transaction,
}
_FLAGS: Final[dict[type, type[AccountFlag | TransferFlag]]] = {Account: AccountFlag, Transfer: TransferFlag}
# The fields of a Transaction that are lists, with the type of their items.
_ITEM_TYPES: Final[dict[str, type[Struct]]] = {"legs": Transfer, "conditions": Condition}
_LARGE_INTEGERS: Final = ("amount", "overdraft_limit", "timestamp", "balance_min", "balance_max")


def to_json(request: Account | Transfer | Transaction) -> str:
    """Return a request as JSON, to store it in a row. Every later release reads it with `from_json`.

    Raises Rejected for a value that cannot be sent, such as a Decimal amount, so that it never gets into your queue.
    """
    name = type(request).__name__
    if type(request) not in _TYPES.values():
        raise invalid("request", f"found {name}, expected an Account, a Transfer or a Transaction; see to_jsonable")
    check_fields(request)
    return json.dumps({"type": name.lower(), **_to_fields(request)}, separators=(",", ":"))


def from_json(text: str | bytes) -> Account | Transfer | Transaction:
    """Return the request that `to_json` has stored, ready for `Client.create`. Raises Rejected for anything else."""
    try:
        fields = msgspec.json.decode(text, type=dict[str, Any])
        kind = _TYPES[fields.pop("type", None)]
        request: Account | Transfer | Transaction = _from_fields(kind, fields)
    except KeyError as error:
        raise invalid("text", f"found the unknown type, field or flag {error}. Did a later release write it?") from None
    except (ValueError, TypeError) as error:
        raise invalid("text", f"expected what to_json returns ({error})") from error
    return request


def _to_fields(struct: Struct) -> dict[str, object]:
    """Return the fields of a struct that differ from their defaults, as JSON values."""
    fields: dict[str, object] = {}
    for field in fields_of(type(struct)):
        value = getattr(struct, field.name)
        if value == field.default or (field.name in _ITEM_TYPES and not value):
            continue
        if field.name in _ITEM_TYPES:
            value = [_to_fields(item) for item in value]
        elif field.name == "flags":
            value = _flag_names(_FLAGS[type(struct)], value)
        elif field.name in _LARGE_INTEGERS and value is not None:
            value = str(value)
        fields[field.name] = msgspec.to_builtins(value)
    return fields


def _flag_names(kind: type[AccountFlag | TransferFlag], bits: int) -> list[str]:
    if kind is TransferFlag and type(bits) is AccountFlag:
        raise invalid("flags", ACCOUNT_FLAG_IN_TRANSFER)
    known = {name.lower(): flag.value for name, flag in kind.__members__.items() if bits & flag.value}
    if sum(known.values()) != bits:
        raise invalid("flags", f"found {int(bits)}, expected a combination of the members of {kind.__name__}")
    return list(known)


@cache
def _types_of(kind: type[Struct]) -> dict[str, Any]:
    return {field.name: field.type for field in fields_of(kind)}


def _from_fields(kind: type[Struct], fields: dict[str, Any]) -> Any:
    """Build a struct from its JSON fields. Raises KeyError for an unknown field or flag."""
    types = _types_of(kind)
    values: dict[str, object] = {}
    for name, value in fields.items():
        if type(value) is str is types[name]:
            values[name] = value
        elif name in _ITEM_TYPES:
            values[name] = [
                _from_fields(_ITEM_TYPES[name], item) for item in msgspec.convert(value, list[dict[str, Any]])
            ]
        elif name == "flags" and name in types:
            # The set keeps a flag that is named twice from being added twice.
            values[name] = sum({_FLAGS[kind][flag.upper()].value for flag in msgspec.convert(value, list[str])})
        else:
            is_text = name in _LARGE_INTEGERS and isinstance(value, str)
            values[name] = msgspec.convert(int(value) if is_text else value, types[name])
    return kind(**values)
