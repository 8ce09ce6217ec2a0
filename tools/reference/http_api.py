"""docs/reference/openapi.json, and the index of its routes, headers and errors in docs/reference/http.md."""

import inspect
import json
from collections.abc import Iterator
from typing import Final

from raftpay.gateway.api import ROUTES
from raftpay.gateway.openapi import Json, document
from raftpay.gateway.problems import KINDS
from raftpay.gateway.routes import Route
from tools.reference.markdown import table

# The nodes decide who may read. tests/gateway/test_reference.py compares this with their answers.
MONITOR_PATHS: Final = ("/v1/cluster", "/v1/findings", "/v1/activity")


def openapi_text() -> str:
    """Return the document that a gateway of a cluster with tokens serves."""
    api = json.loads(json.dumps(document(ROUTES, has_tokens=True)), object_hook=_normalized)
    return json.dumps(api, indent=2, ensure_ascii=False) + "\n"


def _normalized(schema: Json) -> Json:
    """Undo what depends on the version of msgspec: the place of null, indentation in texts, and the order of bounds."""
    if "anyOf" in schema:
        schema["anyOf"].sort(key=lambda choice: choice == {"type": "null"})
    if isinstance(schema.get("description"), str):
        schema["description"] = inspect.cleandoc(schema["description"])
    return dict(sorted(schema.items())) if "maxLength" in schema else schema


def blocks() -> Iterator[str]:
    api = document(ROUTES, has_tokens=True)
    described = [(route, api["paths"][route.path][route.method.lower()]) for route in ROUTES if route.is_described]
    yield "## Routes"
    yield table(
        ["route", "role", "what it does"],
        [
            (f"`{route.method} {route.path}`", " or ".join(roles_of(route)), operation["summary"])
            for route, operation in described
        ],
    )

    yield "## Headers of writes"
    parameters = [parameter for _, operation in described for parameter in operation["parameters"]]
    headers = {parameter["name"]: parameter["description"] for parameter in parameters if parameter["in"] == "header"}
    yield table(["header", "meaning"], [(f"`{name}`", meaning) for name, meaning in headers.items()])

    yield "## Error codes"
    yield "An error's `code` is a [result of the ledger](results.md), or one of these:"
    yield table(
        ["code", "status", "happened", "retry"],
        [(f"`{code}`", status, f"`{happened}`", f"`{retry}`") for code, (status, happened, retry) in KINDS.items()],
    )
    problem = api["components"]["schemas"]["Problem"]["properties"]
    for field in ("happened", "retry"):
        yield f"**`{field}`** is one of these. {problem[field]['description']}"


def roles_of(route: Route) -> tuple[str, ...]:
    if route.is_write:
        return route.roles
    return ("monitor",) if route.path in MONITOR_PATHS else ("reader",)
