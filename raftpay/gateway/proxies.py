"""What a request's headers say about the proxies that it has passed."""

import logging
import re
import time
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from aiohttp import HttpVersion10, hdrs, web

from raftpay.errors import ConfigError
from raftpay.log import log_line

Network = IPv4Network | IPv6Network

_log: Final = logging.getLogger("raftpay.gateway")
_PROXY_HEADERS: Final = (
    hdrs.X_FORWARDED_FOR,
    hdrs.X_FORWARDED_HOST,
    hdrs.X_FORWARDED_PROTO,
    hdrs.FORWARDED,
    hdrs.VIA,
    "X-Real-IP",
)
_WITH_PORT: Final = re.compile(r"\[(.*)\](?::[0-9]+)?|([0-9.]+):[0-9]+")
_HOPS_MAX: Final = 16
_WARN_EVERY_S: Final = 60.0


def check_network(text: str) -> Network:
    """Raises ConfigError."""
    try:
        return ip_network(text)
    except ValueError as error:
        expected = "an IP address or a network, such as 10.0.0.5 or 10.0.0.0/24"
        raise ConfigError(f"--trusted-proxy: found {text!r}, expected {expected}") from error


def source_of(request: web.BaseRequest, trusted: Sequence[Network]) -> str:
    """The caller's address: the last hop that is no trusted proxy. The caller may have made up those before it."""
    source = _try_address(request.remote or "")
    hops = ",".join(request.headers.getall("X-Forwarded-For", ())).rsplit(",", _HOPS_MAX)
    while source and hops and any(source in network for network in trusted) and (hop := _try_address(hops.pop())):
        source = hop
    # One IPv6 host commonly has a whole /64.
    return str(IPv6Network((int(source), 64), strict=False) if isinstance(source, IPv6Address) else source)


def _try_address(text: str) -> IPv4Address | IPv6Address | None:
    found = _WITH_PORT.fullmatch(text := text.strip())
    try:
        address = ip_address(found[1] or found[2] if found else text)
    except ValueError:
        return None
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


class ExposureWarning:
    """A gateway without tokens trusts this machine, and a proxy makes the whole network look like this machine."""

    def __init__(self) -> None:
        self._next_s = 0.0

    def look_at(self, request: web.BaseRequest) -> None:
        # nginx adds no header by default, but it speaks HTTP/1.0.
        headers, sign = request.headers, "HTTP/1.0" if request.version == HttpVersion10 else ""
        for name in _PROXY_HEADERS:
            if name in headers:
                sign = name
        if sign and time.monotonic() >= self._next_s:
            self._next_s = time.monotonic() + _WARN_EVERY_S
            message = (
                "NO AUTHENTICATION: a request seems to have come through a proxy, but this cluster has no TLS and so "
                "no tokens. Everybody whom the proxy lets in can move all money. Stop the proxy, or give the cluster "
                "certificates (docs/guides/proxies.md)"
            )
            log_line(_log, logging.ERROR, message, found=sign)
