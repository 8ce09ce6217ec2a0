"""HttpReply, a reply that is written in one piece, and the builders of error replies. connection.py encodes them."""

from collections.abc import Iterable
from typing import Final

import msgspec

from raftpay.gateway.problems import PROBLEM_JSON, ProblemError, problem

# Every reply has this header, except the short ones of the API on a connection that stays open.
SERVER: Final = {"Server": "raftpay"}


class HttpReply(msgspec.Struct, gc=False):
    status: int
    headers: dict[str, str]
    body: bytes = b""


def json_line(value: object) -> bytes:
    return msgspec.json.encode(value) + b"\n"


def reply_of(error: ProblemError) -> HttpReply:
    """Return the HTTP reply that carries the error as a problem document (RFC 9457)."""
    document = error.problem
    headers = {"Content-Type": PROBLEM_JSON, **SERVER}
    if document.retry == "same_id":
        headers["Retry-After"] = "1"
    if document.code == "token":
        headers["WWW-Authenticate"] = "Bearer"
    return HttpReply(document.status, {**headers, **error.headers}, json_line(document))


def reply_to_other(method: str, methods: Iterable[str]) -> HttpReply:
    """Answer a method for which the path has no route: 200 for OPTIONS, which health probes use, or else a 405."""
    allowed = ", ".join([*methods, "OPTIONS"])
    if method != "OPTIONS":
        raise problem("method", f"found {method}, expected {allowed}", headers={"Allow": allowed})
    return HttpReply(200, {"Allow": allowed, **SERVER})
