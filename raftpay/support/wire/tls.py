"""Loads TLS certificates, decides which to trust, and explains refusals. tls_transport.py encrypts the connections.

Nodes identify themselves with certificates from the nodes' CA, and clients with certificates from the clients' CA. A
certificate carries the name of a node or client, never an address, so a host may move. Only TLS 1.3 is accepted.

The folder of a certificate such as `node-n1.crt` or `client-alice.crt` also contains its `.key` file and the trusted CA
`nodes-ca.crt`. A node's folder contains `clients-ca.crt` too.
"""

__lazy_modules__ = [
    "hashlib",
    "raftpay.support.log",
    "raftpay.support.wire.tls_expiry",
    "raftpay.support.wire.tls_watch",
]

import _ssl
import asyncio
import contextlib
import hashlib
import logging
import os
import ssl
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from raftpay.errors import ConfigError, TlsError
from raftpay.support.log import log_line
from raftpay.support.paths import exists
from raftpay.support.shell import shell_quote
from raftpay.support.wire.tls_expiry import ClientCertificates, Expiry, chain_expiry, peer_chain
from raftpay.support.wire.tls_watch import CertificateWatch

logger = logging.getLogger("raftpay.wire")

NODES_CA: Final = "nodes-ca"
CLIENTS_CA: Final = "clients-ca"
# Every node's certificate also has this name, so that a client can accept any node.
ANY_NODE: Final = "node.raftpay"

# This maps OpenSSL's error names to explanations for operators. The names are those of OpenSSL 4.
_REASONS: Final = {
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": (
        "the other side wants a certificate, and was shown none. A cluster takes tokens only once it has granted one, "
        "in `raftpay found` or `raftpay access add`"
    ),
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "the other side does not know the CA of our certificate",
    "TLS_ALERT_CERTIFICATE_EXPIRED": "our certificate has expired",
    "TLS_ALERT_BAD_CERTIFICATE": "the other side does not accept our certificate",
    "TLS_ALERT_CERTIFICATE_UNKNOWN": "the other side does not accept our certificate",
    "UNSUPPORTED_PROTOCOL": "it speaks an older TLS than 1.3",
    "TLSV1_ALERT_PROTOCOL_VERSION": "the other side speaks another version of TLS than 1.3",
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "HTTP_REQUEST": "it speaks HTTP without TLS",
}

if TYPE_CHECKING:
    _StandardContext = ssl.SSLContext
else:
    # truststore and pip-system-certs replace `ssl.SSLContext` with a subclass that also trusts the system's CAs.
    # Only the cluster's CAs may be trusted, so find the standard library's class among its bases.
    _StandardContext = next(base for base in ssl.SSLContext.__mro__ if base.__module__ == "ssl")


class TlsContext(_StandardContext):
    """An SSL context that tracks its `connections`, so that they can be closed when a CA is no longer trusted."""

    # Use the properties of the C class. Those of ssl.SSLContext recurse forever if gevent or eventlet patches `ssl`
    # later.
    minimum_version = vars(_ssl._SSLContext)["minimum_version"]
    verify_flags = vars(_ssl._SSLContext)["verify_flags"]
    verify_mode = vars(_ssl._SSLContext)["verify_mode"]

    def __init__(self, protocol: int) -> None:
        # `SSLContext.__new__` has already set the context up with `protocol`.
        self.connections: WeakSet[asyncio.Transport] = WeakSet()


@dataclass(frozen=True, slots=True)
class OutgoingTls:
    """Says how to secure and authenticate an outgoing connection."""

    context: TlsContext
    # The other side's certificate must have this name.
    name: str
    # If this is not empty, the client logs in with this token instead of a certificate.
    token: str = field(default="", repr=False)
    # The file from which the token was read, if any.
    token_file: Path | None = None

    def is_token_replaced(self) -> bool:
        """Return whether the token's file has another token by now."""
        if self.token_file is None:
            return False
        try:
            return _read_token(self.token_file) != self.token
        except ConfigError:
            return False


class _HiddenToken(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "<token>"


def hidden_token(token: str) -> str:
    """Return the token as a string whose repr hides it.

    Error trackers show the repr of each variable in a traceback, so replace the variable before anything can raise.
    Raises ConfigError for a blank token, which must not pass for "no token".
    """
    if not token or not isinstance(token, str):
        return token
    token = _HiddenToken(str.__str__(token))  # `str()` of an enum's member would be its name.
    if token.isspace():
        raise ConfigError("token: found only white space, expected what `raftpay access add` has given")
    return token


def node_name(cluster_id: str, node: str) -> str:
    """Return the DNS name that a node's certificate carries."""
    return f"{node}.{cluster_id}.raftpay"


def client_name(cluster_id: str, client: str, role: str = "") -> str:
    """Return the DNS name that a client's certificate carries. An empty `role` allows everything."""
    return f"{client}.{role}.clients.{cluster_id}.raftpay" if role else f"{client}.clients.{cluster_id}.raftpay"


def client_of(names: Sequence[str]) -> tuple[str, str] | None:
    """Return the client's name and role from a certificate's DNS names, or None if they are not a client's."""
    # Only a node's certificate has this name.
    if ANY_NODE in names:
        return None
    for name in names:
        client_and_role, separator, _ = name.partition(".clients.")
        if separator:
            client, _, role = client_and_role.partition(".")
            return client, role
    return None


def client_tls(certificate: Path | str, token: str = "") -> OutgoingTls:
    """Load a client's TLS settings from disk. Raises ConfigError.

    A client logs in with a certificate or with a token. `certificate` is one of these paths:

    - without `token`: the client's certificate, or a `.token` file that holds its token;
    - with `token`: the certificate of the nodes' CA, or any path in the folder of `nodes-ca.crt`.

    Nothing is cached, so renewed files need no restart.
    """
    path = Path(certificate)
    authority = path.parent / f"{NODES_CA}.crt"
    token_file = None
    if path.suffix == ".token":
        if not token:
            token_file = path
            token = _read_token(path)
    elif token and not os.path.exists(authority):
        authority = path
    context = _context(ssl.PROTOCOL_TLS_CLIENT, None if token else path, authority)
    if authority == path and not context.get_ca_certs():
        raise ConfigError(f"{path} is not the certificate of a CA. With a token, pass the cluster's {NODES_CA}.crt")
    return OutgoingTls(context, ANY_NODE, token, token_file)


def client_tls_loader(certificate: Path | str, token: str) -> Callable[[], OutgoingTls]:
    """Check the arguments of `client_tls`, and return a function that loads those files from any working directory."""
    client_tls(certificate, token)
    return partial(client_tls, absolute_certificate(certificate), token)


def absolute_certificate(certificate: Path | str) -> Path:
    """Return the path by which a client finds its certificate from any working directory."""
    path = Path(certificate)
    # Links are not resolved, because a renewal may point them elsewhere. With a token, the path may be just ".".
    return path.parent.absolute() / (path.name or f"{NODES_CA}.crt")


def _read_token(path: Path) -> str:
    try:
        # A UnicodeDecodeError would carry the secret.
        token = _HiddenToken(path.read_text("utf-8-sig", errors="replace").strip())
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"{path} cannot be read: {error}. Check its path and owner with `ls -l`. If there is no token yet, "
            "`raftpay access add` gives one"
        ) from error
    if not token:
        raise ConfigError(f"{path} is empty, expected a token. An admin makes one with `raftpay access add`")
    if not token.isprintable() or "\ufffd" in token:
        raise ConfigError(f"{path} cannot be read: expected one line of UTF-8, the token from `raftpay access add`")
    return token


def explain(error: ssl.SSLError) -> TlsError:
    """Convert an OpenSSL error into a TlsError that an operator can understand."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return TlsError(f"its certificate is refused: {error.verify_message}")
    name = (error.reason or "").replace("SSLV3_ALERT_", "TLS_ALERT_")
    return TlsError(_REASONS.get(name, f"TLS failed: {error.reason or error}"))


def names_in(certificate: dict[str, Any] | None) -> list[str]:
    """Return the DNS names in a certificate, which has the form that `getpeercert` returns."""
    return [name for kind, name in (certificate or {}).get("subjectAltName", ()) if kind == "DNS"]


def handshake_in_memory(accepting: ssl.SSLContext, dialling: ssl.SSLContext, name: str | None = None) -> ssl.SSLObject:
    """Run a handshake between two contexts, and return the dialling side. Raises ssl.SSLError."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = dialling.wrap_bio(to_client, to_server, server_hostname=name)
    server = accepting.wrap_bio(to_server, to_client, server_side=True)
    # Each side in turn reads what the other has written, and answers. TLS 1.3 needs two rounds, and TLS 1.2 three.
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client


def own_chain(accepting: ssl.SSLContext, authority: Path | None = None) -> list[Expiry]:
    """Return the dates of the certificate that a context shows, and of its issuers in its own file or in `authority`.

    A context does not reveal its certificate, so this makes a handshake with it. Returns [] if that fails.
    """
    dialling = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    dialling.check_hostname = False
    dialling.verify_mode = ssl.CERT_NONE
    try:
        if authority is not None:
            dialling.load_verify_locations(authority)
        return peer_chain(handshake_in_memory(accepting, dialling))
    except OSError, ValueError, KeyError:
        return []


class NodeTls:
    """A running node's TLS contexts. `reload` tests the new certificate, and then replaces all contexts together.

    `reload` sets these attributes:

    - `accepting_peers` is the context for the peer port.
    - `accepting_clients` is the context for the client port, if every client must show a certificate.
    - `accepting_tokens` replaces it if a client may show none, and log in with a token instead.
    - `expiry` is that of the node's certificate.
    - `cas_fingerprint` is a hash of the trusted CAs, and so is equal on nodes that trust the same ones.
    """

    def __init__(self, cluster_id: str, node: str, certificate: Path) -> None:
        self._cluster_id = cluster_id
        self._node = node
        self._certificate = certificate
        # All contexts that connections may still use, including those from before a reload.
        self._contexts: WeakSet[TlsContext] = WeakSet()
        self.clients: Final = ClientCertificates()
        self._authorities = [certificate.with_name(f"{name}.crt") for name in (NODES_CA, CLIENTS_CA)]
        self.watch: Final = CertificateWatch([certificate, certificate.with_suffix(".key"), *self._authorities])
        # Whether clients can connect with the files in use. Only then does `reload` refuse new files that would lock
        # clients out.
        self._serves_clients = False
        self.reload()

    def reload(self) -> int:
        """Reload the certificate files, and close the connections that rely on a CA that is no longer trusted.

        Returns how many were closed. Raises ConfigError, and changes nothing, if a file is missing or invalid, or if
        the new files would lock out clients.
        """
        nodes_ca, clients_ca = self._authorities
        dialling = _context(ssl.PROTOCOL_TLS_CLIENT, self._certificate, nodes_ca)
        peers = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, nodes_ca)
        # The client port trusts the nodes' CA too, because commands on a node's host use the node's certificate.
        clients = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, clients_ca, nodes_ca)
        tokens = _context(ssl.PROTOCOL_TLS_SERVER, self._certificate, clients_ca, nodes_ca)
        tokens.verify_mode = ssl.CERT_OPTIONAL
        expiry = self._test_handshake(peers, dialling)
        lockout = self._describe_lockout(clients, dialling)
        if lockout is not None:
            if self._serves_clients:
                raise ConfigError(lockout)
            # There are no better files to keep, and the node can still vote.
            log_line(logger, logging.ERROR, "the certificates lock out clients", error=lockout)
        self._serves_clients = lockout is None
        self.expiry = expiry
        self._dialling = dialling
        self.accepting_peers = peers
        self.accepting_clients = clients
        self.accepting_tokens = tokens
        self._contexts.update((dialling, peers, clients, tokens))
        trusted = set(clients.get_ca_certs(binary_form=True))
        self.cas_fingerprint = hashlib.sha256(b"".join(sorted(trusted))).hexdigest()
        return self._close_distrusted(trusted)

    def _close_distrusted(self, trusted: set[bytes]) -> int:
        """Close the connections that were set up with a CA that is not in `trusted`, and return their number."""
        closed = 0
        for context in self._contexts:
            if not trusted.issuperset(context.get_ca_certs(binary_form=True)):
                for connection in context.connections:
                    if not connection.is_closing():
                        closed += 1
                    connection.abort()
        return closed

    def call(self, node: str) -> OutgoingTls:
        """Return the TLS settings for dialling the named peer."""
        return OutgoingTls(self._dialling, node_name(self._cluster_id, node))

    def name_mismatch(self, certificate: dict[str, Any] | None, node: str) -> str:
        """Return why this certificate does not belong to the named node, or "" if it does."""
        expected = node_name(self._cluster_id, node)
        names = names_in(certificate)
        return "" if expected in names else f"the caller claims to be {node}, its certificate is for {names}"

    def _test_handshake(self, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> Expiry:
        """Test the node's certificate by an in-memory handshake with itself, and return when it ends."""
        try:
            client = handshake_in_memory(accepting, dialling, node_name(self._cluster_id, self._node))
        except ssl.SSLError as error:
            raise ConfigError(
                f"{self._certificate}: the other nodes would refuse this certificate: {_reason_of(error)}. "
                f"Check this machine's clock. Copy the current {NODES_CA}.crt and {CLIENTS_CA}.crt beside it, from the "
                f"folder with the CA keys; if it is still refused, `raftpay cert node {shell_quote(self._node)}` "
                "makes another one"
            ) from error
        return chain_expiry(peer_chain(client))

    def _describe_lockout(self, accepting: ssl.SSLContext, dialling: ssl.SSLContext) -> str | None:
        """Return why clients could not connect to a port with this context, or None if nothing shows that."""
        for authority in self._authorities:
            # "x509" counts all certificates in the file, and "x509_ca" those of CAs.
            counts = _context(ssl.PROTOCOL_TLS_CLIENT, None, authority).cert_store_stats()
            if counts["x509_ca"] == 0:
                return f"{authority} has no CA, so clients would be refused. Copy that file from the CA's folder again"
            if counts["x509_ca"] < counts["x509"] and _has_intermediate_without_root(accepting):
                return (
                    f"{authority} has a certificate that is no CA. No intermediate CA is trusted then, so clients "
                    "would be refused. Leave only the CAs in that file"
                )
        try:
            handshake_in_memory(accepting, dialling, ANY_NODE)
        except ssl.SSLError as error:
            return (
                f"{self._certificate}: clients would refuse this certificate: {_reason_of(error)}. It needs the name "
                f"{ANY_NODE} too. `raftpay cert node {shell_quote(self._node)}` makes another one"
            )
        return None


def _has_intermediate_without_root(context: ssl.SSLContext) -> bool:
    """Return whether the context has loaded a CA whose issuer it has not loaded."""
    authorities = context.get_ca_certs()
    subjects = [authority["subject"] for authority in authorities]
    return any(authority["issuer"] not in subjects for authority in authorities)


def _reason_of(error: ssl.SSLError) -> str:
    return error.verify_message if isinstance(error, ssl.SSLCertVerificationError) else str(explain(error))


def _context(protocol: int, certificate: Path | None, *authorities: Path) -> TlsContext:
    """Create a TLS context with this certificate that trusts these CAs. Raises ConfigError naming the bad file."""
    context = TlsContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    # Verify as strictly as the default context of a client does, so that both accept the same certificates.
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Send one session ticket, because its arrival tells a TLS 1.3 client that its certificate was accepted.
        context.num_tickets = 1
    if certificate is not None:
        key = certificate.with_suffix(".key")
        with _loading(certificate, key):
            # The empty password keeps OpenSSL from prompting on the terminal for an encrypted key.
            context.load_cert_chain(certificate, key, password="")
    for authority in authorities:
        with _loading(authority):
            context.load_verify_locations(authority)
    # With PARTIAL_CHAIN, an intermediate CA is trusted without its root, and so without the root's other CAs. Set it
    # only if the files have nothing but CAs, or OpenSSL would also trust a node's or a client's certificate in them.
    counts = context.cert_store_stats()
    if counts["x509_ca"] == counts["x509"]:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


@contextlib.contextmanager
def _loading(certificate: Path, *keys: Path) -> Iterator[None]:
    """Turn an error of OpenSSL, which does not say which of these files it concerns, into a ConfigError."""
    try:
        yield
    except FileNotFoundError as error:
        missing = next((path for path in (certificate, *keys) if not exists(path)), certificate)
        raise ConfigError(
            f"{missing} does not exist: check the path, or copy the file here. If there is none yet, create "
            "certificates with `raftpay cert`, see docs/operate/secrets.md"
        ) from error
    except (OSError, ValueError) as error:
        _check_readable(certificate)
        for key in keys:
            if not os.path.lexists(key):
                # OpenSSL failed before it looked for this missing key, so the certificate's content is at fault.
                raise ConfigError(
                    f"{certificate} cannot be used: it is no certificate. If it has a token, name it "
                    f"{certificate.with_suffix('.token').name}"
                ) from error
            _check_readable(key)
        reason = error.reason if isinstance(error, ssl.SSLError) and error.reason else error
        raise ConfigError(
            f"{certificate} cannot be used: {reason}. A copy may be unfinished, or a key may be that of another "
            "certificate: compare the files with those that `raftpay cert` made"
        ) from error


def _check_readable(path: Path) -> None:
    try:
        path.open("rb").close()
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be read: {error.strerror}. Expected a file that belongs to the user of this process: "
            "see `ls -l`, and correct it with `chown`"
        ) from error
