"""Creates the certificates of a cluster: a CA for its nodes, one for its clients, and the certificates that they sign.

wire/tls.py explains their purpose and the file names. A CA's certificate file may contain several: while a CA is being
replaced, the old one is trusted too. The CA keys belong on no node.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftpay.atomic_file import replace_atomically
from raftpay.errors import ConfigError
from raftpay.protocol import Role
from raftpay.storage.ownership import inherit_owner, make_folders
from raftpay.wire.tls import ANY_NODE, CLIENTS_CA, NODES_CA, client_name, client_of, node_name

CA_DAYS: Final = 3650
DAYS: Final = 365
# In place of a role: every right.
ALL_ROLES: Final = "all"
# The clock of another machine may be behind.
_EARLIER: Final = timedelta(hours=1)
_AUTHORITIES: Final = (NODES_CA, CLIENTS_CA)


@dataclass(frozen=True, slots=True)
class CertificateFile:
    """One certificate as listed by `raftpay cert show`. has_key: the private key is beside it."""

    path: Path
    subject: str
    issuer: str
    names: Sequence[str]
    expires: datetime
    has_key: bool

    @property
    def role(self) -> str | None:
        """What its owner may do as a client: a role or ALL_ROLES. None for a CA."""
        if not self.names:
            return None
        client = client_of(self.names)
        return "reader" if client is None else client[1] or ALL_ROLES


def make_authorities(cluster_id: str, folder: Path, *, replace: bool = False) -> list[Path]:
    """Create both CAs and return the files. replace: create new ones and keep trusting the old.

    Raises ConfigError if both exist already, or if there is none to replace.
    """
    missing = [name for name in _AUTHORITIES if not (folder / f"{name}.crt").exists()]
    if not missing and not replace:
        raise ConfigError(
            f"{folder / _AUTHORITIES[0]}.crt exists: the certificates that it has signed would become useless. "
            "`--replace` creates new CAs beside the old ones"
        )
    if replace and len(missing) == len(_AUTHORITIES):
        raise ConfigError(f"there is no CA in {folder} to replace: leave out --replace")
    written = []
    for name in _AUTHORITIES if replace else missing:
        older = b"" if name in missing else (folder / f"{name}.crt").read_bytes()
        key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject(f"{name} of {cluster_id}")
        usage = _key_usage(signs_certificates=True)
        certificate = (
            _builder(subject, subject, key, key, CA_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(usage, critical=True)
            .sign(key, hashes.SHA256())
        )
        written += _write(folder, name, key, certificate.public_bytes(serialization.Encoding.PEM) + older)
    return written


def drop_old_authorities(folder: Path) -> list[Path]:
    """Trust only the CAs whose keys are here. Returns the files. Raises ConfigError."""
    written = []
    for name in _AUTHORITIES:
        certificate, _ = _authority(folder, name)
        path = folder / f"{name}.crt"
        _replace(path, certificate.public_bytes(serialization.Encoding.PEM), mode=0o644)
        written.append(path)
    return written


def make_node_certificate(cluster_id: str, folder: Path, node: str, *, days: int = DAYS) -> list[Path]:
    """Create a node's certificate, for its peers and its clients. Returns the files. Raises ConfigError."""
    names = [node_name(cluster_id, node), ANY_NODE]
    return _issue(folder, f"node-{node}", NODES_CA, names, days)


def make_client_certificate(
    cluster_id: str, folder: Path, client: str, *, role: str = "", days: int = DAYS
) -> list[Path]:
    """Create or renew a client's certificate. Returns the files. Raises ConfigError.

    role: a role or ALL_ROLES; "" keeps that of the last certificate with this name, and gives a new name every right.
    """
    role, record = role or last_role(folder, client) or ALL_ROLES, _role_file(folder, client)
    name = client_name(cluster_id, client, "" if role == ALL_ROLES else role)
    written = _issue(folder, f"client-{client}", CLIENTS_CA, [name], days)
    if role != ALL_ROLES or record.exists():
        _replace(record, f"{role}\n".encode(), mode=0o644)
    return written


def last_role(folder: Path, client: str) -> str | None:
    """The role of the last certificate made here for this client; None if there was none. Raises ConfigError."""
    certificate, record = folder / f"client-{client}.crt", _role_file(folder, client)
    if certificate.exists():
        known = client_of(_names(_load(certificate)[0]))
        role = "" if known is None else known[1] or ALL_ROLES
    elif record.exists():
        role = record.read_text(errors="replace").strip()
    else:
        return None
    if role not in {ALL_ROLES, *(one.value for one in Role)}:
        raise ConfigError(f"the last role of {client} cannot be read from {folder}: give it with --role")
    return role


def _role_file(folder: Path, client: str) -> Path:
    """Keeps the role for a renewal after the certificate was moved to its client."""
    return folder / "roles" / client


def authority_expires(folder: Path, name: str) -> datetime:
    """When the CA that signs expires, and all its certificates with it. Raises ConfigError."""
    return _authority(folder, name)[0].not_valid_after_utc


def refresh_host(folder: Path, host: Path, node: str) -> bool:
    """Bring the copies in a host's folder, as `raftpay init` made it, up to date. Returns whether any had changed.

    host: the folder of certificates in there. Nothing happens if it does not exist. Raises ConfigError.
    """
    if not host.is_dir():
        return False
    has_changed = False
    for name in (*(f"{authority}.crt" for authority in _AUTHORITIES), f"node-{node}.crt", f"node-{node}.key"):
        source, copy = folder / name, host / name
        try:
            if source.exists() and (not copy.exists() or copy.read_bytes() != source.read_bytes()):
                _replace(copy, source.read_bytes(), mode=0o600 if name.endswith(".key") else 0o644)
                has_changed = True
        except OSError as error:
            raise ConfigError(f"{source} cannot be copied to {host}: {error.strerror}") from error
    return has_changed


def read_certificates(folder: Path) -> list[CertificateFile]:
    """All certificates in a folder, by file. Raises ConfigError if one cannot be read."""
    return [
        CertificateFile(
            path,
            _common_name(certificate.subject),
            _common_name(certificate.issuer),
            _names(certificate),
            certificate.not_valid_after_utc,
            path.with_suffix(".key").exists(),
        )
        for path in sorted(folder.glob("*.crt"))
        for certificate in _load(path)
    ]


def _names(certificate: x509.Certificate) -> list[str]:
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    return extension.value.get_values_for_type(x509.DNSName)


def _issue(folder: Path, stem: str, authority: str, names: Sequence[str], days: int) -> list[Path]:
    issuer, issuer_key = _authority(folder, authority)
    key = ec.generate_private_key(ec.SECP256R1())
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if authority == NODES_CA:
        uses.append(ExtendedKeyUsageOID.SERVER_AUTH)
    certificate = (
        _builder(_subject(names[0]), issuer.subject, key, issuer_key, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name) for name in names]), critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    return _write(folder, stem, key, certificate.public_bytes(serialization.Encoding.PEM))


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePrivateKey,
    days: int,
) -> x509.CertificateBuilder:
    """The fields that all certificates share. Newer Pythons refuse certificates without the two key identifiers."""
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, now + timedelta(days=days)) - _EARLIER)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _authority(folder: Path, name: str) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """The CA whose key is in the folder; other CAs in its file are only trusted."""
    path = folder / f"{name}.key"
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except FileNotFoundError as error:
        raise ConfigError(
            f"{path} does not exist: certificates are created where the CA's key is. `raftpay cert ca` creates a new CA"
        ) from error
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(f"{path} is not a private key without a password: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ConfigError(f"{path}: found another kind of key, expected one created by `raftpay cert ca`")
    for certificate in _load(folder / f"{name}.crt"):
        if certificate.public_key() == key.public_key():
            return certificate, key
    raise ConfigError(f"{path} does not match any certificate in {name}.crt: put the right one beside it")


def _load(path: Path) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} has no readable certificate: {error}") from error


def _subject(name: str) -> x509.Name:
    # A common name is limited to 64 characters; the alternative names are the ones that count.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _common_name(name: x509.Name) -> str:
    found = name.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(found[0].value) if found else name.rfc4514_string()


def _write(folder: Path, stem: str, key: ec.EllipticCurvePrivateKey, certificates: bytes) -> list[Path]:
    certificate_path, key_path = folder / f"{stem}.crt", folder / f"{stem}.key"
    key_bytes = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    # In this order, because the file of a replaced CA has the certificate of its old key, too.
    _replace(certificate_path, certificates, mode=0o644)
    _replace(key_path, key_bytes, mode=0o600)
    return [certificate_path, key_path]


def _replace(path: Path, data: bytes, *, mode: int) -> None:
    """Write to a temporary file and rename it: nobody reads half a file, and nobody else reads a key."""
    try:
        make_folders(path.parent)
        with replace_atomically(path, mode=mode) as file:
            inherit_owner(file.fileno(), path.parent)
            file.write(data)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from error
