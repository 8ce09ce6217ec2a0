"""Rewrites an SQL query so that its times and time zones mean what the user typed. sql.py calls this module.

The ledger's times need nanoseconds, and DuckDB 1.4 has no type with both nanoseconds and a zone. So they have the type
TIMESTAMP_NS and are in UTC. That causes three problems:

1. DuckDB refuses to compare TIMESTAMP_NS with a TIMESTAMPTZ such as `now()`. We cast the latter to TIMESTAMP in UTC.
2. DuckDB ignores the zone in a string that it converts to TIMESTAMP_NS. We rewrite the string in UTC.
3. `time AT TIME ZONE 'Asia/Tokyo'` would treat our UTC time as Tokyo time. We refuse such a query.

These cases are found in the query's syntax *tree*, and in its *plan*, which also has the types. Both are JSON.
Any other query runs as it was typed. Here an expression is *zoned* if it has the type TIMESTAMPTZ, and a *zoned text*
is a string literal that names a zone, such as '2026-03-01 09:00+09:00'.
"""

import json
import re
from collections.abc import Iterator
from typing import Any, Final

lazy from duckdb import DuckDBPyConnection

from raftpay.errors import QueryError
from raftpay.support.times import parse_time, utc_text

Node = dict[str, Any]  # A node of DuckDB's JSON syntax tree, whose shape differs a little between releases.

# Matches a date, with an optional time of day, that is followed by a time zone other than UTC.
_WITH_ZONE: Final = re.compile(r"\s*\d+([-/ \\])\d+\1\d++(?:[T ]+[\d:.]++)?+\s*+(?!(?:Z|UTC|[+-]00(?::?00)?)\s*$)\S")
_ZONED_FUNCTIONS: Final = {
    *("now", "get_current_timestamp", "transaction_timestamp"),
    *("to_timestamp", "make_timestamptz", "timezone"),
}
_ZONED_TYPE: Final = re.compile(r"TIMESTAMPTZ|TIMESTAMP WITH TIME ZONE", re.IGNORECASE)


def in_utc(connection: DuckDBPyConnection, query: str, tree: Node) -> str:
    """Return the query, rewritten if DuckDB would otherwise mishandle its time zones. Raises QueryError.

    `tree` is the query as `json_serialize_sql` returns it, and is modified in place.
    """
    has_zoned_texts = any(map(_zoned_text, nodes_of(tree)))
    if not has_zoned_texts and not any(map(_is_zoned, nodes_of(tree))):
        return query
    plan = _plan(connection, query)
    error_message = plan.get("error_message", "")
    if "TIMESTAMP_NS" in error_message and _ZONED_TYPE.search(error_message):
        _cast_zoned(tree, _parse_expression(connection, "NULL::TIMESTAMP"))
        query = _sql_of_tree(connection, tree)
        plan = _plan(connection, query)
    # Without a plan, zoned texts cannot be checked, so such a query must not run. Any other query is returned, and
    # DuckDB reports its error when it runs.
    if plan["error"]:
        if has_zoned_texts:
            raise QueryError(plan["error_message"])
        return query
    _check_conversions(plan)
    return _sql_of_tree(connection, tree) if has_zoned_texts and _rewrite_texts(tree, plan) else query


def _plan(connection: DuckDBPyConnection, query: str) -> Node:
    """Return DuckDB's plan for the query as JSON. It has the type of each expression, or else an error message."""
    plan: Node = json.loads(connection.execute("SELECT json_serialize_plan(?::VARCHAR)", [query]).fetchall()[0][0])
    return plan


def _sql_of_tree(connection: DuckDBPyConnection, tree: Node) -> str:
    return str(connection.execute("SELECT json_deserialize_sql(?::JSON)", [json.dumps(tree)]).fetchall()[0][0])


def _parse_expression(connection: DuckDBPyConnection, expression: str) -> Node:
    """Return the syntax tree of a single SQL expression."""
    parsed = connection.execute("SELECT json_serialize_sql(?::VARCHAR)", [f"SELECT {expression}"]).fetchall()[0][0]
    item: Node = json.loads(parsed)["statements"][0]["node"]["select_list"][0]
    return item


def nodes_of(part: object) -> Iterator[Node]:
    """Yield every object in a JSON tree, parents before their children."""
    if isinstance(part, dict):
        yield part
        part = list(part.values())
    if isinstance(part, list):
        for item in part:
            yield from nodes_of(item)


# ---- Case 1: values of the type TIMESTAMPTZ


def _is_now(node: Node) -> bool:
    return [str(name).lower() for name in node.get("column_names", ())] == ["current_timestamp"]


def _is_zoned(node: Node) -> bool:
    """Return whether this node of a parsed query may produce a TIMESTAMPTZ."""
    if node.get("class") == "CAST":
        return bool(_ZONED_TYPE.search(json.dumps(node.get("type_expr") or node["cast_type"])))
    return _is_now(node) or str(node.get("function_name")).lower() in _ZONED_FUNCTIONS


def _cast_zoned(tree: Node, cast: Node) -> None:
    """Wrap each outermost TIMESTAMPTZ expression of the query in `cast`.

    Operands of AT TIME ZONE are left alone, because their type decides the direction of the conversion.
    """
    zoned = list(filter(_is_zoned, nodes_of(tree)))
    if any(map(_converts_uncast_column, zoned)):
        # Leave the query unchanged: a cast could change this column's type, and so reverse what AT TIME ZONE does.
        return
    inner = {id(part) for node in zoned for part in nodes_of(list(node.values()))}
    for node in zoned:
        if id(node) not in inner:
            wrapped = {**cast, "alias": node["alias"], "child": {**node, "alias": ""}}
            node.clear()
            node.update(wrapped)


def _converts_uncast_column(node: Node) -> bool:
    """Return whether this is an AT TIME ZONE whose operands use a column outside of any cast."""
    if node.get("function_name") != "timezone":
        return False
    casts = [part for part in nodes_of(node) if part.get("class") == "CAST"]
    within_casts = {id(part) for part in nodes_of(casts)}
    return any(_is_column(part) and id(part) not in within_casts for part in nodes_of(node))


def _is_column(node: Node) -> bool:
    return node.get("class") == "COLUMN_REF" and not _is_now(node)


# ---- Case 2: string literals that name a time zone


def _zoned_text(node: Node) -> str:
    """Return the node's text if the node is a string constant that looks like a time with a zone, or else ""."""
    if node.get("type") != "VALUE_CONSTANT":
        return ""
    holder, key = _text_location(node)
    text = holder.get(key)
    return text if isinstance(text, str) and _WITH_ZONE.match(text) else ""


def _text_location(constant: Node) -> tuple[Node, str]:
    """Return the dict and the key under which a constant's value is stored, in either shape of DuckDB's tree."""
    return (constant["literal"], "text") if "literal" in constant else (constant["value"], "value")


def _casts(plan: Node) -> Iterator[tuple[Node, str]]:
    """Yield each expression that the query plan casts, together with its new type as JSON."""
    for node in nodes_of(plan):
        if node.get("type") == "OPERATOR_CAST":
            yield node.get("child") or node["children"][0], json.dumps(node["return_type"])


def _rewrite_texts(tree: Node, plan: Node) -> bool:
    """Convert to UTC the time literals whose zone DuckDB would drop. Return whether any literal was changed.

    Raises QueryError for a literal that is used as a date, or possibly both as a text and as a time.
    """
    # For each zoned text, the categories of the types to which the plan casts it. Without a cast, it is a "text".
    uses: dict[str, set[str]] = {}
    cast_types = {id(child): kind for child, kind in _casts(plan)}
    for node in filter(_zoned_text, nodes_of(plan)):
        uses.setdefault(_zoned_text(node), set()).add(_category_of(cast_types.get(id(node), "")))
    # Whether the query casts some string to a time. A literal may reach that cast through a column or a list.
    has_late_cast = any(
        _category_of(kind) in ("time", "date") and "VARCHAR" in json.dumps(child.get("return_type"))
        for child, kind in _casts(plan)
    )
    is_changed = False
    for node in filter(_zoned_text, nodes_of(tree)):
        text = _zoned_text(node)
        # A literal that is not in the plan was an argument of `range`, evaluated earlier. Treat it as a time.
        used_as = uses.get(text, {"time"})
        is_text_and_time = "text" in used_as and ("time" in used_as or has_late_cast)
        if "date" in used_as or is_text_and_time:
            raise QueryError(f"the zone of {text!r} would be dropped here: write TIMESTAMPTZ before it, or use UTC")
        if "time" in used_as:
            holder, key = _text_location(node)
            holder[key] = _utc_text(text)
            is_changed = True
    return is_changed


def _category_of(kind: str) -> str:
    """Classify a type, given as JSON: "zoned" for TIMESTAMPTZ, "time" for other timestamps, "date", or else "text"."""
    if _ZONED_TYPE.search(kind):
        return "zoned"
    if "TIMESTAMP" in kind:
        return "time"
    if '"DATE"' in kind:
        return "date"
    return "text"


def _utc_text(text: str) -> str:
    try:
        return utc_text(parse_time(text).start, digits=9)
    except (ValueError, OverflowError) as error:
        raise QueryError(str(error)) from error


# ---- Case 3: the operator AT TIME ZONE


def _check_conversions(plan: Node) -> None:
    """Raise QueryError if the plan applies AT TIME ZONE to a TIMESTAMP_NS, with a zone other than UTC."""
    for node in nodes_of(plan):
        # In the plan, AT TIME ZONE is the function `timezone` with two arguments.
        name = node["qname"]["path"][-1] if "qname" in node else node.get("name")
        if name != "timezone" or len(node.get("children", ())) != 2:
            continue
        zone, time = node["children"]
        # Look through a cast to a timestamp without a zone, to find the operand's original type.
        if time["type"] == "OPERATOR_CAST" and _category_of(json.dumps(time["return_type"])) == "time":
            time = time.get("child") or time["children"][0]
        is_utc = str(zone.get("value", {}).get("value")).upper() in ("UTC", "ETC/UTC", "GMT")
        if time.get("return_type", {}).get("id") == "TIMESTAMP_NS" and not is_utc:
            raise QueryError(
                "the ledger's times are in UTC, but AT TIME ZONE would take them for times in the other zone. For "
                "local time write: time::TIMESTAMPTZ AT TIME ZONE 'Europe/Paris'"
            )
