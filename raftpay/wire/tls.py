"""TLS except for moving bytes (tls_transport.py): which certificates are trusted, and what a refusal means.

Nodes identify themselves to each other and to clients with certificates of the nodes' CA, clients with certificates of
the clients' CA. A certificate carries the name of a node or client, never an address, so a host may move. Only TLS 1.3
is accepted.

A certificate `node-n1.crt` or `client-alice.crt` has its key `….key` beside it, and the trusted CAs: `nodes-ca.crt`,
and for nodes `clients-ca.crt`.
"""

import _ssl
import asyncio
import hashlib
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from raftpay.errors import ConfigError, TlsError

NODES_CA: Final = "nodes-ca"
CLIENTS_CA: Final = "clients-ca"
# In every node's certificate: a client accepts any node.
ANY_NODE: Final = "node.raftpay"
# Certificates are renewed by people.
EXPIRY_WARNING_S: Final = 30 * 86_400
_EXPIRING_CLIENTS_MAX: Final = 32
# If nobody has missed a certificate for so long, it is not needed.
_EXPIRED_S_MAX: Final = 86_400

# What an alert, or the other side's bytes, mean; by OpenSSL's names.
_REASONS: Final = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "the other side wants a certificate, and was shown none",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not know the CA of our certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "our certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "the other side does not accept our certificate",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "the other side does not accept our certificate",
    "UNSUPPORTED_PROTOCOL": "it speaks an older TLS than 1.3",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the other side speaks another version of TLS than 1.3",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "HTTP_REQUEST": "it speaks HTTP without TLS",
}


class TlsContext(ssl.SSLContext):
    """A certificate, and the CAs that are trusted. connections: those that rely on it, open or being made."""

    # The setters of `ssl` recurse for ever once gevent or eventlet has patched that module after this one's import.
    minimum_version = vars(_ssl._SSLContext)["minimum_version"]
    verify_flags = vars(_ssl._SSLContext)["verify_flags"]
    verify_mode = vars(_ssl._SSLContext)["verify_mode"]

    def __init__(self, protocol: int) -> None:
        self.connections: WeakSet[asyncio.Transport] = WeakSet()


@dataclass(frozen=True, slots=True)
class OutgoingTls:
    """How to secure an outgoing connection.

    name: required in the other side's certificate. token: sent instead of a certificate; "" for none.
    """

    context: TlsContext
    name: str
    token: str = ""


def node_name(cluster_id: str, node: str) -> str:
    """The name in a node's certificate."""
    return f"{node}.{cluster_id}.raftpay"


def client_name(cluster_id: str, client: str, role: str = "") -> str:
    """The name in a client's certificate. role: "" for a client that may do everything."""
    return f"{client}.{role}.clients.{cluster_id}.raftpay" if role else f"{client}.clients.{cluster_id}.raftpay"


def client_in(certificate: dict[str, Any] | None) -> tuple[str, str] | None:  # Any: as the ssl module gives it
    """Name and role of the client that a certificate was issued for; None if it is not a client's."""
    return client_of(names_in(certificate))


def client_of(names: Sequence[str]) -> tuple[str, str] | None:
    """The same, from the names in the certificate."""
    for name in () if ANY_NODE in names else names:
        client, is_one, _ = name.partition(".clients.")
        if is_one:
            return client.partition(".")[0], client.partition(".")[2]
    return None


def client_tls(certificate: Path | str, token: str = "") -> OutgoingTls:
    """How a client calls a node. Reads the files each time, so new certificates need no restart. Raises ConfigError.

    certificate: or a file `….token` that contains a token; with `token`, any file in the folder of `nodes-ca.crt`.
    """
    path = Path(certificate)
    if not token and path.suffix == ".token":
        try:
            token = path.read_text().strip()
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path} cannot be read: {error}. `raftpay access add` gives a token") from error
        if not token:
            raise ConfigError(f"{path} is empty, expected a token. An admin makes one with `raftpay access add`")
    context = _context(ssl.PROTOCOL_TLS_CLIENT, path, NODES_CA, shows_certificate=not token)
    return OutgoingTls(context, ANY_NODE, token)


def explain(error: ssl.SSLError) -> TlsError:
    """Describe the error to people who know certificates but not OpenSSL."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsError(f"its certificate is refused: {error.verify_message}")
    return TlsError(_REASONS.get(error.reason or "", f"TLS failed: {error.reason or error}"))


def names_in(certificate: dict[str, Any] | None) -> list[str]:  # Any: as the ssl module gives it
    """The names that a certificate, as returned by `getpeercert`, was issued for."""
    return [name for kind, name in (certificate or {}).get("subjectAltName", ()) if kind == "DNS"]


class NodeTls:
    """The certificates of a running node. They are replaced together, and only after they have been tested.

    expires_s: when the first certificate that needs replacing expires, in seconds since the epoch.
    cas_fingerprint: equal on nodes that trust the same CAs.
    """

    def __init__(self, cluster_id: str, node: str, certificate: Path) -> None:
        """Raises ConfigError, like `reload`."""
        self._cluster_id, self._node, self._certificate = cluster_id, node, certificate
        # All that connections may still rely on.
        self._contexts: WeakSet[TlsContext] = WeakSet()
        # When the certificate expires that each client has shown last. Only the CA can add a name.
        self._clients: dict[str, float] = {}
        self.reload()

    def reload(self) -> int:
        """Read the files again. Connections that rely on a CA which is trusted no longer are closed, others are not
        affected. Returns how many were closed.

        Raises ConfigError saying what is wrong with the files; then nothing changes.
        """
        dialling = _context(ssl.PROTOCOL_TLS_CLIENT, self._certificate, NODES_CA)
        peers = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, NODES_CA)
        # Commands on a node's host use the node's own certificate as clients.
        clients = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, CLIENTS_CA, NODES_CA)
        tokens = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, CLIENTS_CA, NODES_CA)
        tokens.verify_mode = ssl.CERT_OPTIONAL
        own = self._rehearse(peers, dialling)
        # While a CA is being replaced there are two; only the one that lasts longer matters.
        authorities = max(ssl.cert_time_to_seconds(str(ca["notAfter"])) for ca in dialling.get_ca_certs())
        self.expires_s = min(ssl.cert_time_to_seconds(own["notAfter"]), authorities)
        self._dialling, self.accepting_peers = dialling, peers
        self.accepting_clients, self.accepting_tokens = clients, tokens
        self._contexts.update((dialling, peers, clients, tokens))
        trusted = set(clients.get_ca_certs(binary_form=True))
        self.cas_fingerprint = hashlib.sha256(b"".join(sorted(trusted))).hexdigest()
        return self._close_distrusted(trusted)

    def note_client(self, name: str, not_after: str) -> None:
        """A client has shown a certificate that is valid until then."""
        self._clients[name] = ssl.cert_time_to_seconds(not_after)

    def expiring_clients(self) -> list[tuple[float, str]]:
        """The seconds left and the name for the first few of those that need renewing."""
        now_s = time.time()
        self._clients = {name: end_s for name, end_s in self._clients.items() if now_s - end_s < _EXPIRED_S_MAX}
        soon = [(end_s - now_s, name) for name, end_s in self._clients.items() if end_s - now_s < EXPIRY_WARNING_S]
        return sorted(soon)[:_EXPIRING_CLIENTS_MAX]

    def _close_distrusted(self, trusted: set[bytes]) -> int:
        """The certificates themselves are not judged again: one of a dropped CA has had to be replaced before."""
        closed = 0
        for context in self._contexts:
            if not trusted.issuperset(context.get_ca_certs(binary_form=True)):
                for connection in context.connections:
                    closed += not connection.is_closing()
                    connection.abort()
        return closed

    def call(self, node: str) -> OutgoingTls:
        """How to call a peer."""
        return OutgoingTls(self._dialling, node_name(self._cluster_id, node))

    def name_mismatch(self, certificate: dict[str, Any] | None, node: str) -> str:  # Any: as the ssl module gives it
        """Why a caller with this certificate cannot be that node; "" if it can."""
        expected, names = node_name(self._cluster_id, node), names_in(certificate)
        return "" if expected in names else f"the caller claims to be {node}, its certificate is for {names}"

    def _rehearse(self, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> dict[str, Any]:  # Any: as above
        """Have the node connect to itself, in memory, as its peers will. Returns its certificate."""
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        name = node_name(self._cluster_id, self._node)
        client = dialling.wrap_bio(to_client, to_server, server_hostname=name)
        server = accepting.wrap_bio(to_server, to_client, server_side=True)
        try:
            for side in (client, server, client, server):
                try:
                    side.do_handshake()
                except ssl.SSLWantReadError:
                    continue
        except ssl.SSLError as error:
            reason = error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else explain(error)
            raise ConfigError(
                f"{self._certificate}: the other nodes would refuse this certificate: {reason}. "
                f"Copy the current {NODES_CA}.crt and {CLIENTS_CA}.crt beside it, from the folder with the CA keys; if "
                f"it is still refused, `raftpay cert node {self._node}` makes another one"
            ) from error
        own = client.getpeercert()
        assert own is not None
        return own


def _context(protocol: int, certificate: Path, *authorities: str, shows_certificate: bool = True) -> TlsContext:
    """A context with this certificate that trusts these CAs. Raises ConfigError naming the file."""
    context = TlsContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    # The default of newer Pythons: all members judge a certificate alike.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # The ticket tells a caller that its certificate was accepted.
        context.num_tickets = 1
    reading, key = certificate, certificate.with_suffix(".key")
    try:
        # Without a password OpenSSL would ask for one on the terminal.
        if shows_certificate:
            context.load_cert_chain(certificate, key, password="")
        for authority in authorities:
            reading = certificate.with_name(f"{authority}.crt")
            context.load_verify_locations(reading)
    except FileNotFoundError as error:
        missing = next((path for path in (reading, key) if not path.exists()), reading)
        raise ConfigError(
            f"{missing} does not exist: create certificates with `raftpay cert`, see docs/guides/access.md"
        ) from error
    except (OSError, ValueError) as error:
        reason = error.reason if isinstance(error, ssl.SSLError) and error.reason else error
        raise ConfigError(f"{reading} cannot be used: {reason}. `raftpay cert` makes a new one") from error
    return context
