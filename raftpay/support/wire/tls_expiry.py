"""Decides when a certificate expires and when to warn of that, for nodes, gateways, relays and clients alike.

1. A certificate stops working as soon as any certificate in its chain expires: its own, an intermediate's or its CA's.
2. A warning begins EXPIRY_WARNING_S before an expiry, but only in the last quarter of the certificate's lifetime. So a
   fresh certificate that is valid for one day is healthy, unless its CA is about to expire.
"""

__lazy_modules__ = ["ssl"]

import ssl
import time
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

# The warning comes this early because a person may have to renew the certificate.
EXPIRY_WARNING_S: Final = 30 * 86_400
# Stop warning about a client certificate that no connection uses, once it has been expired for this long.
_EXPIRED_S_MAX: Final = 86_400


def warning_s(lifetime_s: float) -> float:
    """Return how many seconds before a certificate's expiry the warning begins."""
    return min(EXPIRY_WARNING_S, lifetime_s / 4)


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
    """Combine the certificates of a chain into one `Expiry`.

    The result expires when the first of them expires, and its warning begins when the first of their warnings begins.
    """
    first_to_warn = min(chain, key=lambda link: link.warns_s)
    expires_s = min(link.expires_s for link in chain)
    if expires_s == first_to_warn.expires_s:
        return first_to_warn
    # One link expires first, but another's warning begins first. Alerts warn in the last quarter of the one lifetime
    # that they see. So if the warning must begin 9 days before the expiry, the lifetime is given as 36 days.
    return Expiry(expires_s, lifetime_s=round(4 * (expires_s - first_to_warn.warns_s)))


def peer_chain(connection: ssl.SSLObject) -> list[Expiry]:
    """Return the dates of the certificate that the other side has shown, and then those of its known issuers."""
    # The private method is used on purpose. The public one returns the certificates as bytes, which the standard
    # library cannot decode.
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
    """Remembers the certificates that clients have shown to a node, so that the node can warn before they expire.

    Only certificates that a trusted CA has signed are recorded.
    """

    def __init__(self) -> None:
        # The client's name and its certificate's dates, for each open connection.
        self._by_connection: dict[Hashable, tuple[str, Expiry]] = {}
        # The last certificate of each client, by name. It is kept after the connection closes, so that there is a
        # warning also for programs that connect rarely, such as a monthly payroll.
        self._latest: dict[str, Expiry] = {}

    def record_open(self, connection: Hashable, name: str, expiry: Expiry) -> None:
        self._by_connection[connection] = name, expiry
        is_short_lived = expiry.lifetime_s < EXPIRY_WARNING_S
        if is_short_lived and time.time() < expiry.warns_s:
            # Do not remember a healthy, short-lived certificate. It is probably renewed while the client is away, which
            # the node cannot see, so a later warning would be false.
            self._latest.pop(name, None)
        else:
            self._latest[name] = expiry

    def record_closed(self, connection: Hashable) -> None:
        self._by_connection.pop(connection, None)

    def expiring(self, now_s: float, *, only_connected: bool) -> list[tuple[float, str]]:
        """Return the seconds left and the name of each client that needs a warning, the most urgent first.

        With `only_connected`, the certificates of closed connections are left out.
        """
        shown = list(self._by_connection.values())
        self._latest = {name: last for name, last in self._latest.items() if now_s < last.expires_s + _EXPIRED_S_MAX}
        if not only_connected:
            shown += self._latest.items()
        ends_s: dict[str, int] = {}
        for name, expiry in shown:
            if expiry.warns_s < now_s:
                ends_s[name] = min(expiry.expires_s, ends_s.get(name, expiry.expires_s))
        return sorted((end_s - now_s, name) for name, end_s in ends_s.items())
