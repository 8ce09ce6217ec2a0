"""Who may come in. With TLS the nodes judge each token; without it they serve everybody on this machine.

So without TLS the danger is a web page in a browser on this machine. It cannot hide where it comes from: `Origin`
names it, and if it has pointed its own name at 127.0.0.1, `Host` does. With tokens neither matters, because a browser
adds no token by itself.
"""

import re
from functools import lru_cache
from typing import Final

from aiohttp import web

from raftpay.addresses import is_loopback
from raftpay.gateway.problems import problem

_BEARER: Final = re.compile(r"(?i:bearer) +([!-~]{1,256})")
_HOST: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([0-9a-z.]+))(?::[0-9]{1,5})?")


def token_of(request: web.BaseRequest) -> str:
    found = _BEARER.fullmatch(request.headers.get("Authorization", ""))
    if found is None:
        raise problem("token", "expected the header `Authorization: Bearer TOKEN`. `raftpay access add` makes a token")
    return found[1]


@lru_cache(maxsize=16)
def _is_local(host: str) -> bool:
    found = _HOST.fullmatch(host)
    return found is not None and is_loopback(found[1] or found[2])


def check_local(request: web.BaseRequest) -> None:
    host = request.headers.get("Host", "localhost").lower()
    if not _is_local(host):
        raise problem(
            "foreign_page",
            f"found Host {host[:80]!r}, expected localhost or a loopback address: this cluster has no TLS and no "
            "tokens, so it serves only programs on this machine",
        )
    origin = request.headers.get("Origin")
    is_foreign = origin is not None and origin.lower() != f"{request.scheme}://{host}"
    # Images and scripts are fetched without an Origin. A link that somebody follows is harmless.
    is_embedded = request.headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin")
    if is_foreign or (is_embedded and request.headers.get("Sec-Fetch-Mode") != "navigate"):
        raise problem("foreign_page", "a page of another origin may not use this gateway: call it from your server")
