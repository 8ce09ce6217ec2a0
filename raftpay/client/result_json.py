"""Turns what the client returns or raises into JSON values, for the result of a task or the body of a reply."""

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from datetime import tzinfo
from enum import Enum, Flag
from functools import cache
from inspect import getmembers
from math import isfinite
from pathlib import PurePath
from typing import Any

import msgspec
from msgspec import Struct

from raftpay.errors import RaftpayError


def to_jsonable(value: object) -> Any:
    """Return outcomes, records, pages or errors as plain dicts, lists, strings and numbers, for any JSON library.

    An object becomes a dict of its fields and properties, such as `is_ok`, `retry` or `balance`. An error also has
    `error`, the name of its class, and `message`. Results become names such as "created", and dates ISO 8601 text.
    Amounts and times stay integers, which JavaScript rounds above 2**53. To store a request, use `to_json` instead.

    Lists and dicts may contain any of these. Raises TypeError for an object of your own that has no JSON form, and
    for an iterator, because that of `changes` never ends.
    """
    if isinstance(value, Struct):
        return {name: to_jsonable(getattr(value, name)) for name in _attributes_of(type(value))}
    if isinstance(value, RaftpayError):
        details = {name: detail for name, detail in vars(value).items() if not name.startswith("_")}
        return {"error": type(value).__name__, "message": str(value), **to_jsonable(details)}
    # Flags and enums of strings are left to the last line, which gives their values instead of their names.
    if isinstance(value, Enum) and not isinstance(value, Flag | str):
        return value.name.lower()
    if isinstance(value, Mapping):
        return {str(to_jsonable(key)): to_jsonable(item) for key, item in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [to_jsonable(item) for item in value]
    if isinstance(value, float) and not isfinite(value):
        return None
    return msgspec.to_builtins(value, enc_hook=_as_text)


def _as_text(value: object) -> str:
    if isinstance(value, tzinfo | PurePath):
        return str(value)
    if isinstance(value, Iterator | AsyncIterator):
        raise TypeError("found an iterator, which may never end. Pass a list of its items")
    raise TypeError(f"found an object of type {type(value).__name__}, which has no JSON form")


@cache
def _attributes_of(kind: type[Struct]) -> list[str]:
    properties = [name for name, member in getmembers(kind) if isinstance(member, property)]
    return [name for name in (*kind.__struct_fields__, *properties) if not name.startswith("_")]
