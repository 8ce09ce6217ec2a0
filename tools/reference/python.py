"""docs/reference/python.md: every public name, with the signatures and docstrings of those that applications use.

Signatures are read from the source, because `inspect.signature` prints them differently in each version of Python.
"""

import ast
import inspect
import textwrap
from collections.abc import Iterator
from enum import Enum
from typing import Any

import raftpay
from raftpay import config, outbox, pytest_plugin, testing, webhooks
from raftpay.client.methods.admin import AdminMethods
from raftpay.local.cluster import ClusterEvent, LocalCluster, Sickness
from raftpay.model import TIME_MAX
from raftpay.model.results import Result
from raftpay.outbox.django import Outbox as DjangoOutbox
from raftpay.outbox.sqlalchemy import AsyncOutbox, Outbox, OutboxTables, add_tables
from tools.reference.markdown import members, names, one_line, prose, table

# The members of `LocalCluster` with which a test injects faults and watches their effect.
FOR_TESTS = (
    *("addresses", "names", "address", "probe", "leader", "wait_leader", "wait_ready", "wait", "timeline"),
    *("start_node", "stop_node", "kill", "pause", "resume", "slow", "cure", "wipe", "cut", "heal", "cuts"),
)
# The tables of these enums are in results.md, under these anchors.
IN_RESULTS: dict[type[Enum], str] = {
    raftpay.AccountFlag: "account-flags",
    raftpay.TransferFlag: "transfer-flags",
    raftpay.ResultClass: "result-classes",
}


def blocks() -> Iterator[str]:
    public = [getattr(raftpay, name) for name in raftpay.__all__ if not name.startswith("_")]
    clients = [raftpay.Client, raftpay.AsyncClient]
    functions = [item for item in public if inspect.isfunction(item)]
    errors = [item for item in public if inspect.isclass(item) and issubclass(item, Exception)]
    options = [raftpay.CallOptions, raftpay.ReadOptions, raftpay.TransferDetails]
    types = [item for item in public if item not in (*clients, *options, *functions, *errors)]

    yield "## Clients"
    for_operators = [name for name in vars(AdminMethods) if not name.startswith("_")]
    yield from _class(raftpay.AsyncClient, omitted=frozenset(for_operators))
    yield from ("#### Methods for operators", f"{names(for_operators)}.")
    yield from _class(raftpay.Client, omitted=frozenset(dir(raftpay.AsyncClient)))
    yield "It has the methods of `AsyncClient`, without `await`."
    for kind in options:
        yield from _class(kind)
    yield "## Functions"
    for name, function in [*((item.__name__, item) for item in functions), ("config.load", config.load)]:
        yield from _function(function, name)
    for title, classes in {"Types": types, "Exceptions": errors}.items():
        yield f"## {title}"
        for kind in classes:
            yield from _class(kind)
    yield from _outbox()
    yield "## raftpay.webhooks"
    yield from _function(webhooks.verify, "verify")
    yield from _class(webhooks.WebhookEvent)
    yield "## raftpay.testing"
    yield from _class(testing.InMemoryClient, omitted=frozenset(dir(raftpay.Client)))
    yield from _class(
        testing.AsyncInMemoryClient, omitted=frozenset(dir(testing.InMemoryClient) + dir(raftpay.AsyncClient))
    )
    yield from _class(testing.InMemoryLedger, omitted=frozenset(dir(testing.InMemoryClient)))
    yield from (*_function(testing.webhook_request, "webhook_request"), *_class(testing.GatewayServer))
    yield "## pytest fixtures"
    fixtures = {name: item for name, item in vars(pytest_plugin).items() if name.startswith("raftpay_")}
    yield table(["fixture", "gives"], [(f"`{name}`", item.__doc__) for name, item in fixtures.items()])
    assert vars(LocalCluster).keys() >= set(FOR_TESTS)
    yield "### LocalCluster"
    yield f"The cluster fixtures give this class, from `raftpay.local.cluster`. A test may use {names(FOR_TESTS)}."
    yield "That module also has `Sickness`, which `slow` takes, and `ClusterEvent`, which `timeline` lists."
    yield from (*_class(Sickness), *_class(ClusterEvent))


def _outbox() -> Iterator[str]:
    yield from ("## raftpay.outbox.sqlalchemy", "[The guide](../develop/outbox.md) shows how to use an outbox.")
    yield from (*_function(add_tables, "add_tables"), *_class(OutboxTables))
    yield from (*_class(AsyncOutbox), *_class(Outbox, frozenset(dir(Outbox))))
    yield "It has the methods of `AsyncOutbox`, without `await`. A `threading.Event` can stop its `run`."
    yield from ("## raftpay.outbox.django", *_class(DjangoOutbox, frozenset(dir(Outbox))))
    yield "It has the same methods. `add` takes the alias of the database in place of a session, and handlers get it."
    yield (
        "The models `Entry`, `Balance` and `Position` of `raftpay.outbox.django.models` have the columns of "
        "[OutboxTables](#outboxtables). An `Entry` also has `time`, which is its `ledger_time` as a datetime."
    )
    yield "## raftpay.outbox"
    for kind in (
        outbox.OutboxOptions,
        outbox.OutboxEntry,
        outbox.Freeze,
        outbox.Health,
        outbox.CheckReport,
        outbox.Difference,
    ):
        yield from _class(kind)


def _function(function: Any, name: str) -> Iterator[str]:
    yield from (f"### {name}", _code(_signature(function, name)), prose(function.__doc__))


def _class(kind: type, omitted: frozenset[str] = frozenset()) -> Iterator[str]:
    yield f"### {kind.__name__}"
    if kind is raftpay.NodeStatus:
        properties = [name for name, member in vars(kind).items() if isinstance(member, property)]
        yield f"How a node sees itself and the cluster. It has {names([*kind.__struct_fields__, *properties])}."
        return
    if issubclass(kind, Exception):
        assert kind.__base__ is not None
        yield f"Subclass of `{kind.__base__.__name__}`."
    elif kind is raftpay.AsyncClient or ("__init__" in vars(kind) and not issubclass(kind, Enum) and not _fields(kind)):
        yield _code(_signature(kind.__init__, kind.__name__))
    elif fields := _fields(kind):
        yield _code("\n".join(fields))
    yield prose(kind.__doc__)
    if issubclass(kind, Result):
        attributes = [name for name in (*vars(Result), *Result.__annotations__) if not name.startswith("_")]
        yield f"[Each member](results.md) has {names(attributes)}."
    elif issubclass(kind, Enum) and kind in IN_RESULTS:
        yield f"[Its members](results.md#{IN_RESULTS[kind]}) are {names(kind.__members__)}."
    elif issubclass(kind, Enum):
        yield members(kind)
    else:
        yield from _methods(kind, omitted)


def _methods(kind: type, omitted: frozenset[str]) -> Iterator[str]:
    ours = [base for base in reversed(kind.__mro__) if base.__module__.startswith("raftpay")]
    for name, member in {name: member for base in ours for name, member in vars(base).items()}.items():
        if name.startswith("_") or name in omitted:
            continue
        if isinstance(member, property):
            returns = _definition(member.fget).returns
            yield f"**`{name}`**: `{ast.unparse(returns)}`. {one_line(member.__doc__ or '')}".strip()
        elif inspect.isfunction(function := getattr(member, "__func__", member)):
            yield from (f"#### {kind.__name__}.{name}", _code(_signature(function, name)), prose(function.__doc__))


def _fields(kind: type) -> list[str]:
    found = [node for node in _definition(kind).body if isinstance(node, ast.AnnAssign)]
    return [_with_values(node, kind) for node in found if not ast.unparse(node.target).startswith("_")]


def _signature(function: Any, name: str) -> str:
    definition = _definition(function)
    arguments = _with_values(definition.args, function).removeprefix("self").removeprefix("cls").removeprefix(", ")
    arguments = arguments.replace("=", " = ")
    returns = "" if definition.name == "__init__" else f" -> {ast.unparse(definition.returns)}"
    return f"{'async ' if isinstance(definition, ast.AsyncFunctionDef) else ''}{name}({arguments}){returns}"


def _with_values(node: ast.AST, owner: Any) -> str:
    """The source of the node, with the values of numeric constants instead of their names."""
    constants = vars(inspect.getmodule(owner))
    for name in (inner for inner in ast.walk(node) if isinstance(inner, ast.Name)):
        if type(value := constants.get(name.id)) in (int, float):
            name.id = "2**63 - 1" if value == TIME_MAX else repr(value)
    return ast.unparse(node)


def _definition(item: Any) -> Any:
    return ast.parse(textwrap.dedent(inspect.getsource(item))).body[0]


def _code(text: str) -> str:
    return f"```text\n{text}\n```"
