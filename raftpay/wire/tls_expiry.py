"""Decides when a certificate ends and when to warn of that, for nodes, gateways, relays and clients alike.

1. A certificate ends with the first certificate of its chain that does: its own, an intermediate's or its CA's.
2. A warning begins EXPIRY_WARNING_S before an end, but only in the last quarter of a lifetime. So a fresh certificate
   of one day is healthy, unless its CA is about to expire.
"""

import ssl
import time
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

# A person may have to renew the certificate.
EXPIRY_WARNING_S: Final = 30 * 86_400
# Stop warning about a client certificate that no connection uses, once it has been expired for this long.
_EXPIRED_S_MAX: Final = 86_400


def warning_s(lifetime_s: float | None) -> float:
    """Return how long before its end a certificate is reported. Nodes of older releases state no lifetime."""
    return EXPIRY_WARNING_S if lifetime_s is None else min(EXPIRY_WARNING_S, lifetime_s / 4)


@dataclass(frozen=True, slots=True)
class Expiry:
    """When a certificate ends, as a Unix time, and for how long it was issued."""

    expires_s: int
    lifetime_s: int

    @property
    def warns_s(self) -> float:
        """The Unix time at which the warning begins."""
        return self.expires_s - warning_s(self.lifetime_s)


def chain_expiry(chain: Sequence[Expiry]) -> Expiry:
    """Return the earliest end in a chain, with a lifetime by which the warning begins as soon as any link is due."""
    first_due = min(chain, key=lambda link: link.warns_s)
    expires_s = min(link.expires_s for link in chain)
    if expires_s == first_due.expires_s:
        return first_due
    # One link expires first, but another's warning begins first. Alerts warn in the last quarter of the one lifetime
    # that they see. So if the warning must begin 9 days before the expiry, the lifetime is given as 36 days.
    return Expiry(expires_s, lifetime_s=round(4 * (expires_s - first_due.warns_s)))


def peer_chain(connection: ssl.SSLObject) -> list[Expiry]:
    """Return the dates of the certificate that the other side has shown, and then those of its known issuers."""
    # Python 3.13 has made this method public, but there it returns bytes that the standard library cannot decode.
    links = cast(Any, connection)._sslobj.get_verified_chain()
    if not links:
        # A resumed session remembers only the first certificate.
        return [_expiry_in(connection.getpeercert() or {})]
    return [_expiry_in(link.get_info()) for link in links]


def _expiry_in(certificate: dict[str, Any]) -> Expiry:
    expires_s = int(ssl.cert_time_to_seconds(certificate["notAfter"]))
    try:
        begins_s = int(ssl.cert_time_to_seconds(certificate["notBefore"]))
    except ValueError:
        begins_s = 0  # An issuer that sets no beginning may write the year 1, which Python does not read.
    return Expiry(expires_s, expires_s - begins_s)


class ClientCertificates:
    """The certificates that clients have shown to a node. Only names that a CA has signed get in."""

    def __init__(self) -> None:
        self._by_connection: dict[Hashable, tuple[str, Expiry]] = {}
        # For programs that connect rarely, such as a monthly payroll.
        self._latest: dict[str, Expiry] = {}

    def record_open(self, connection: Hashable, name: str, expiry: Expiry) -> None:
        self._by_connection[connection] = name, expiry
        is_short_lived = expiry.lifetime_s < EXPIRY_WARNING_S
        if is_short_lived and time.time() < expiry.warns_s:
            # Its issuer renews it between two visits, which the node would not see.
            self._latest.pop(name, None)
        else:
            self._latest[name] = expiry

    def record_closed(self, connection: Hashable) -> None:
        self._by_connection.pop(connection, None)

    def expiring(self, now_s: float, *, only_connected: bool) -> list[tuple[float, str]]:
        """Return the seconds left and the name of each client that needs a warning, the most urgent first."""
        shown = list(self._by_connection.values())
        self._latest = {name: one for name, one in self._latest.items() if now_s < one.expires_s + _EXPIRED_S_MAX}
        if not only_connected:
            shown += self._latest.items()
        ends_s: dict[str, int] = {}
        for name, expiry in shown:
            if expiry.warns_s < now_s:
                ends_s[name] = min(expiry.expires_s, ends_s.get(name, expiry.expires_s))
        return sorted((end_s - now_s, name) for name, end_s in ends_s.items())
