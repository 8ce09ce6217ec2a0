"""Serves what needs no token and has no ledger data: the dashboard's files, the OpenAPI document, and /healthz."""

from importlib import resources
from pathlib import PurePath
from typing import Final

from raftpay.gateway.api import ROUTES
from raftpay.gateway.openapi import document
from raftpay.gateway.problems import problem
from raftpay.gateway.replies import SERVER, HttpReply, json_line, reply_to_other
from raftpay.gateway.routes import JSON

_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
# The URL paths of the HTML pages. Any other file is served under its own name.
_PAGES: Final = {"index.html": "/", "docs.html": "/docs"}
# This Content-Security-Policy blocks inline and foreign scripts, as a defence against XSS. It also forbids framing,
# which prevents clickjacking.
_POLICY: Final = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"


class StaticSite:
    """Answers the paths outside /v1, except /metrics, from memory.

    `more_paths` are the paths of the extra routes that `raftpay up` adds, and `prefix` is the --path-prefix option.
    """

    def __init__(self, *, has_tokens: bool, more_paths: list[str], prefix: str) -> None:
        self._prefix = prefix
        # The media type and content of each URL path.
        self._files = {
            _PAGES.get(file.name, f"/{file.name}"): (_TYPES[suffix], file.read_bytes())
            for file in (resources.files(__package__) / "pages").iterdir()
            if (suffix := PurePath(file.name).suffix) in _TYPES
        }
        self._files["/openapi.json"] = JSON, json_line(document(ROUTES, has_tokens=has_tokens, prefix=prefix))
        # /gateway.json tells the dashboard whether it needs a token, and which extra routes exist.
        self._files["/gateway.json"] = JSON, json_line({"has_tokens": has_tokens, "more_paths": more_paths})
        self._files["/healthz"] = "text/plain", b"ok\n"

    def reply(self, method: str, path: str) -> HttpReply:
        """Answer a request. `path` has no prefix, so it is "" if the URL ends with the prefix. Raises ProblemError."""
        if not path:
            # Redirect to the prefix with a trailing slash, because the pages link to each other by relative paths.
            return HttpReply(308, {"Location": f"{self._prefix}/", **SERVER})
        # OPTIONS is also answered for the server as a whole ("*"), and for /metrics, whose GET gateway.py serves.
        if path not in self._files and (method, path) not in (("OPTIONS", "*"), ("OPTIONS", "/metrics")):
            raise problem("not_found", f"there is no page {path[:200]!r}. The API is under /v1: see /docs")
        if method not in ("GET", "HEAD"):
            return reply_to_other(method, ("GET", "HEAD"))
        media_type, content = self._files[path]
        return HttpReply(200, {"Content-Type": media_type, "Content-Security-Policy": _POLICY, **SERVER}, content)
