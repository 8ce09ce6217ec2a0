"""Pickles an object of every public class, and of every class inside one, for tests/test_former_pickles.py.

It runs with the code of any release. To record one, unpack its archive from tests/releases/sources into FOLDER, and run

    PYTHONPATH=FOLDER .venv/bin/python -P tests/record_pickles.py > tests/recorded_pickles/COMMIT.json
"""

import base64
import contextlib
import dataclasses
import datetime
import enum
import importlib
import inspect
import itertools
import json
import pickle
import sys
import types
import typing
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import raftpay

PUBLIC_MODULES = ("config", "payments", "ops.pay", "local.sickness", "webhooks")
# Every sample differs from all others, so that a value in the wrong field is noticed.
_numbers = itertools.count(1)


def field_names(kind: type) -> list[str]:
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(getattr(kind, "__struct_fields__", getattr(kind, "_fields", ())))


def describe(value: Any) -> Any:
    """Return what a program can read from the value, as plain JSON."""
    if names := field_names(type(value)):
        return {"class": type(value).__name__, **{name: describe(getattr(value, name)) for name in names}}
    if isinstance(value, raftpay.Outcomes):
        return {"items": describe(list(value)), "refused": describe(list(value.refused())), "are_ok": value.are_ok}
    if isinstance(value, Exception):
        return {"class": type(value).__name__, "args": describe(value.args), **describe(vars(value))}
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, Mapping):
        return {str(key): describe(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple | frozenset):
        return [describe(inner) for inner in value]
    return repr(value)


def public_classes() -> list[type]:
    """Return the public classes that hold data, those that the client returns, and those of all their fields."""
    pending = [getattr(raftpay, name) for name in raftpay.__all__]
    for name in PUBLIC_MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            module = importlib.import_module(f"raftpay.{name}")
            pending += [value for key, value in inspect.getmembers(module) if not key.startswith("_")]
    for name, method in inspect.getmembers(raftpay.AsyncClient, inspect.isfunction):
        if not name.startswith("_"):
            pending.append(typing.get_type_hints(method).get("return"))
    found: list[type] = []
    while pending:
        hint = pending.pop(0)
        pending += typing.get_args(hint)
        kind = typing.get_origin(hint) or hint
        if not isinstance(kind, type) or not kind.__module__.startswith("raftpay") or kind in found:
            continue
        if field_names(kind) or issubclass(kind, enum.Enum | Exception | raftpay.Outcomes):
            found.append(kind)
            pending += _field_types(kind).values()
            # A client with `repeats` returns outcomes of private subclasses.
            pending += kind.__subclasses__() if issubclass(kind, raftpay.Outcome) else ()
    return found


def _field_types(kind: type) -> dict[str, Any]:
    hints = typing.get_type_hints(kind) if field_names(kind) else {}
    return {name: hints[name] for name in field_names(kind)}


def _sample(hint: Any) -> Any:
    kind, arguments, number = typing.get_origin(hint) or hint, typing.get_args(hint), next(_numbers)
    if kind is typing.Literal:
        return arguments[0]
    if kind in (typing.Union, types.UnionType):
        return _sample(arguments[0])
    if isinstance(kind, typing.TypeVar):
        return raftpay.CreateTransferResult.EXISTS
    plain = {
        bool: number % 2 == 0,
        int: number,
        float: 1 + number / 128,
        str: f"s{number}",
        bytes: b"b%d" % number,
        Path: Path(f"p{number}"),
        datetime.date: datetime.date.fromordinal(730_000 + number),
        Any: None,
    }
    if kind in plain:
        return plain[kind]
    if issubclass(kind, enum.Enum):
        return list(kind)[1]
    if issubclass(kind, Exception):
        return kind(f"s{number}")
    if issubclass(kind, raftpay.Outcomes):
        return _outcomes(kind)
    if field_names(kind):
        return kind(**{name: _sample(inner) for name, inner in _field_types(kind).items()})
    items = [_sample(inner) for inner in arguments if inner is not Ellipsis]
    if kind is Counter:
        return Counter(items)
    if issubclass(kind, Mapping):
        return {items[0]: items[1]}
    return kind(items) if kind in (tuple, frozenset) else items


def _outcomes(kind: type) -> Sequence[Any]:
    """Return the outcomes of two requests, with a refusal in the second."""
    module, refusal = sys.modules[kind.__module__], raftpay.CreateTransferResult.EXCEEDS_CREDITS
    parts = [(1000, bytes(2)), (2000, bytes([0, refusal]))]
    if kind is raftpay.Outcomes:
        return kind(module.TRANSFER_RESULTS, parts)
    receipt = importlib.import_module("raftpay.ledger").Receipt
    return kind([(*part, [_sample(receipt), _sample(receipt)]) for part in parts])


def record() -> Iterator[dict[str, Any]]:
    for kind in public_classes():
        value = _sample(kind)
        stored = base64.b64encode(pickle.dumps(value, 4)).decode()
        yield {"class": f"{kind.__module__}.{kind.__name__}", "pickle": stored, "value": describe(value)}


if __name__ == "__main__":
    sys.stdout.write("[\n" + ",\n".join(map(json.dumps, record())) + "\n]\n")
