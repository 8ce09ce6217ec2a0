"""docs/reference/http.md: the routes, objects and errors of the HTTP API, from its OpenAPI document."""

import json
import re
from collections.abc import Iterator
from typing import Final

from raftpay.gateway.api import ROUTES
from raftpay.gateway.openapi import Json, document
from raftpay.gateway.problems import KINDS
from raftpay.gateway.routes import IDEMPOTENCY_KEY, JSON, Route
from tools.reference.markdown import one_line, table

# The nodes decide who may read. tests/gateway/test_reference.py compares this with their answers.
MONITOR_PATHS: Final = ("/v1/cluster", "/v1/findings", "/v1/activity")
_BOUNDS: Final = {
    "minimum": "from {}",
    "maximum": "up to {}",
    "maxLength": "up to {} characters",
    "maxItems": "up to {} items",
    "maxProperties": "up to {} keys",
}


def blocks() -> Iterator[str]:
    api = document(ROUTES, has_tokens=True)
    described = [(route, api["paths"][route.path][route.method.lower()]) for route in ROUTES if route.is_described]
    yield "## Routes"
    yield table(
        ["route", "role", "what it does"],
        [(_link(_title(route)), " or ".join(roles_of(route)), operation["summary"]) for route, operation in described],
    )
    for route, operation in described:
        yield from _route(route, operation)

    yield "## Headers of writes"
    headers = {header["name"]: header for _, operation in described for header in _parameters(operation, "header")}
    yield table(["header", "meaning"], [(f"`{name}`", header["description"]) for name, header in headers.items()])

    yield "## Error codes"
    yield "An error is a [Problem](#problem). Its `code` is a [result of the ledger](results.md), or one of these:"
    yield table(
        ["code", "status", "happened", "retry"],
        [(f"`{code}`", status, f"`{happened}`", f"`{retry}`") for code, (status, happened, retry) in KINDS.items()],
    )

    yield "## Objects"
    for name, schema in sorted(api["components"]["schemas"].items()):
        # The values of KnownCode are the error codes above.
        if name != "KnownCode":
            yield from _object(name, schema)


def roles_of(route: Route) -> tuple[str, ...]:
    if route.is_write:
        return route.roles
    return ("monitor",) if route.path in MONITOR_PATHS else ("reader",)


def _title(route: Route) -> str:
    return f"{route.method} {route.path}"


def _link(heading: str) -> str:
    anchor = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
    return f"[`{heading}`](#{anchor})"


def _parameters(operation: Json, place: str) -> list[Json]:
    return [parameter for parameter in operation["parameters"] if parameter["in"] == place]


def _route(route: Route, operation: Json) -> Iterator[str]:
    yield f"### `{_title(route)}`"
    yield one_line(f"{operation['summary']}. {operation['description']}")
    facts = []
    if "key" in route.types:
        facts.append(f"Required header: `{IDEMPOTENCY_KEY}`")
    if route.has_body:
        facts.append(f"Body: {_content(operation['requestBody'])}")
    statuses = "201, or 200 for a retry" if route.creates else "200"
    facts.append(f"Reply ({statuses}): {_content(operation['responses']['200'])}")
    facts += [f"Reply ({status}): {meaning}" for status, meaning in route.other_replies.items()]
    yield "\n".join(f"- {fact}" for fact in facts)
    if query := _parameters(operation, "query"):
        rows = [_field(parameter["name"], parameter["schema"], is_required=False) for parameter in query]
        yield table(["query", "type", "meaning"], rows)


def _content(message: Json) -> str:
    ((media_type, content),) = message["content"].items()
    return _type(content["schema"]) if media_type == JSON else f"`{media_type}`"


def _object(name: str, schema: Json) -> Iterator[str]:
    yield f"### `{name}`"
    yield one_line(schema.get("description", ""))
    if "properties" not in schema:
        yield _type(schema)
        return
    rows = [_field(key, field, is_required=key in schema["required"]) for key, field in schema["properties"].items()]
    yield table(["field", "type", "meaning"], rows)


def _field(name: str, schema: Json, *, is_required: bool) -> tuple[str, str, str]:
    meanings = [part["description"] for part in (schema, *schema.get("anyOf", ())) if "description" in part]
    if default := schema.get("default"):
        meanings.append(f"Default: `{json.dumps(default)}`.")
    bounds = [words.format(schema[key]) for key, words in _BOUNDS.items() if key in schema]
    shown_name = f"**`{name}`**" if is_required else f"`{name}`"
    return shown_name, ", ".join([_type(schema), *bounds]), " ".join(meanings)


def _type(schema: Json) -> str:
    match schema:
        case {"$ref": reference}:
            return _link(reference.rpartition("/")[2])
        case {"anyOf": choices}:
            # Where msgspec puts null depends on its version.
            null_last = sorted(map(_type, choices), key=lambda name: name == "null")
            return " or ".join(null_last)
        case {"enum": values}:
            return ", ".join(f"`{json.dumps(value)}`" for value in values)
        case {"items": dict(item)}:
            return f"list of {_type(item)}"
        case {"additionalProperties": dict(value)}:
            return f"map of {_type(value)}"
        case {"multipleOf": 1}:
            return "integer"
        case {"type": "integer" | "number" as number}:
            return str(number)
        case {"format": str(name)} | {"type": str(name)}:
            return name
    raise ValueError(f"found the schema {schema}, for which this page has no words")
