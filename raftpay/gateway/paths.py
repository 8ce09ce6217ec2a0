"""Finds a request's route by its path, in the forms in which callers and proxies send it."""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from raftpay.errors import ConfigError
from raftpay.gateway.problems import problem
from raftpay.gateway.routes import Route

_PREFIX: Final = re.compile(r"(/[A-Za-z0-9_~-][A-Za-z0-9._~-]*)*")
# RFC 9112 3.2.2.
_ABSOLUTE_FORM: Final = re.compile(r"\Ahttps?://[^/]*/?", re.IGNORECASE)
# Some proxies decode %2F. Only the ids that the ledger gives to legs are recognised then, and never to create
# something: otherwise a mistyped route would become a new id, and pay again.
_LEG: Final = re.compile(r"\A(/v1/(?:transfers|holds)/[^/]+)/(?=[0-9]+(?:/|\Z))")


def check_prefix(text: str) -> str:
    """Returns it without a final slash. Raises ConfigError."""
    prefix = text.removesuffix("/")
    if not _PREFIX.fullmatch(prefix) or prefix == "/v1":
        raise ConfigError(f"--path-prefix: found {text!r}, expected the path that comes before /v1, such as /ledger")
    return prefix


def path_of(target: str, prefix: str) -> str:
    """Without the prefix, which a proxy may have removed already; "" for the prefix alone."""
    path = target.partition("?")[0]
    if not path.startswith("/"):
        path = _ABSOLUTE_FORM.sub("/", path)
    return path[len(prefix) :] if prefix and f"{path}/".startswith(f"{prefix}/") else path


class RouteTable:
    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes: dict[str, dict[str, Route]] = {}
        for route in routes:
            for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
                self._routes.setdefault(route.path, {})[method] = route

    def find(self, method: str, path: str) -> tuple[dict[str, Route], str]:
        """The path's routes by method, and its id. path: as it was sent, because an id may contain an encoded slash."""
        methods, id_ = self._try_find(path)
        if methods is None and method != "PUT":
            methods, id_ = self._try_find(_LEG.sub(r"\1%2F", path))
        if methods is None:
            raise problem("not_found", f"there is no route {path[:200]!r}: see /docs. In an id, write a slash as %2F")
        return methods, id_

    def _try_find(self, path: str) -> tuple[dict[str, Route] | None, str]:
        methods, id_ = self._routes.get(path) if "{" not in path else None, ""
        segments = path.split("/")
        if methods is None and len(segments) > 3 and segments[3]:
            id_, segments[3] = unquote(segments[3]) if "%" in path else segments[3], "{id}"
            methods = self._routes.get("/".join(segments))
        return methods, id_
