"""The certificate with which a gateway serves HTTPS, and its renewal."""

import contextlib
import logging
import ssl
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509

from raftpay.errors import ConfigError
from raftpay.times import utc_text
from raftpay.wire.tls import TlsContext, handshake_in_memory
from raftpay.wire.tls_watch import CertificateWatch

_log: Final = logging.getLogger("raftpay.gateway")


@dataclass(frozen=True, slots=True)
class Validity:
    """The Unix times between which a certificate is valid."""

    begins_s: int
    expires_s: int


class HttpsCertificate:
    """A certificate chain and its key, as last loaded from their files. Raises ConfigError if they are unusable."""

    def __init__(self, certificate: Path, key: Path) -> None:
        self._certificate = certificate
        self._key = key
        self.watch: Final = CertificateWatch([certificate, key])
        # Every connection begins with this context, so all workers accept each other's session tickets.
        self.context: Final = self._load()
        self.validity = _try_validity(self.context)

    def try_reload(self) -> bool:
        """Use the files' present content for new connections. If it is unusable, log why and keep the old."""
        try:
            renewed = self._load()
            validity = _try_validity(renewed)
            self._check_current(validity)
        except ConfigError as error:
            _log.error("the old certificate stays in use: %s", error)
            return False
        # OpenSSL calls the SNI callback in every handshake, even without a server name.
        self.context.sni_callback = lambda connection, _name, _context: setattr(connection, "context", renewed)
        self.validity = validity
        _log.info("certificate reloaded")
        return True

    def _load(self) -> TlsContext:
        context = TlsContext(ssl.PROTOCOL_TLS_SERVER)
        try:
            context.load_cert_chain(self._certificate, self._key, password="")
        except OSError as error:
            raise ConfigError(
                f"{self._certificate} and {self._key} cannot be used for HTTPS: {error}. Expected a certificate chain "
                "and its unencrypted key, in PEM"
            ) from error
        return context

    def _check_current(self, validity: Validity | None) -> None:
        if validity is not None and not validity.begins_s <= time.time() < validity.expires_s:
            raise ConfigError(
                f"{self._certificate} is valid from {utc_text(validity.begins_s * 10**9)} to "
                f"{utc_text(validity.expires_s * 10**9)} UTC, expected one that is valid now. Renew it, or correct "
                "this machine's clock"
            )


def _try_validity(context: TlsContext) -> Validity | None:
    """Read the dates from a handshake, because the file may have changed again since it was loaded."""
    caller = TlsContext(ssl.PROTOCOL_TLS_CLIENT)
    caller.check_hostname = False
    caller.verify_mode = ssl.CERT_NONE
    # OpenSSL serves some certificates that `cryptography` does not read, and callers may accept those.
    with contextlib.suppress(ssl.SSLError, ValueError, x509.InvalidVersion):
        der = handshake_in_memory(context, caller).getpeercert(binary_form=True)
        shown = x509.load_der_x509_certificate(der or b"")
        return Validity(int(shown.not_valid_before_utc.timestamp()), int(shown.not_valid_after_utc.timestamp()))
    _log.warning("the certificate's dates cannot be read, so /metrics does not report its expiry")
    return None
