"""Which receivers a relay trusts."""

import ssl
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from raftpay.relay.endpoints import DeliveryError
from tests.relay.receivers import Receiver, event, sender
from tests.server.cluster import run_scenario


def certify_by_plain_ca(folder, address, *, is_intermediate=False):
    """Write a new ca.crt without keyUsage, as `openssl req -x509` does, and return the TLS context of a receiver."""
    root_key, ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(3))
    root_name, ca_name, name = map(x509.Name.from_rfc4514_string, ("CN=root", "CN=private-ca", "CN=shop"))
    now, hour = datetime.now(UTC), timedelta(hours=1)

    def sign(subject, subject_key, extension, issuer=ca_name, by=ca_key):
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(issuer, subject, subject_key.public_key(), serial, now - hour, now + hour)
        return builder.add_extension(extension, critical=True).sign(by, hashes.SHA256()).public_bytes(Encoding.PEM)

    issuer = (root_name, root_key) if is_intermediate else ()
    (folder / "ca.crt").write_bytes(sign(ca_name, ca_key, x509.BasicConstraints(ca=True, path_length=None), *issuer))
    certificate = sign(name, key, x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))]))
    (folder / "shop.pem").write_bytes(
        certificate + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(folder / "shop.pem")
    return tls


def deliver(folder, tls):
    """Send one event, and return the sequence numbers that have arrived."""
    shop = Receiver(tls=tls)

    async def send():
        async with shop, sender(folder, shop.table('ca_file = "ca.crt"')) as webhook:
            await webhook.send([event(1)])

    run_scenario(send)
    return [taken["sequence"] for taken in shop.taken]


def test_a_ca_without_key_usage_is_trusted(tmp_path):
    assert deliver(tmp_path, certify_by_plain_ca(tmp_path, "127.0.0.1")) == [1]


def test_an_intermediate_ca_is_trusted_without_its_root(tmp_path):
    assert deliver(tmp_path, certify_by_plain_ca(tmp_path, "127.0.0.1", is_intermediate=True)) == [1]


def test_a_certificate_for_another_address_is_refused(tmp_path):
    with pytest.raises(DeliveryError, match="IP address mismatch"):
        deliver(tmp_path, certify_by_plain_ca(tmp_path, "127.0.0.2"))


def test_a_certificate_from_another_ca_is_refused(tmp_path):
    tls = certify_by_plain_ca(tmp_path, "127.0.0.1")
    certify_by_plain_ca(tmp_path, "127.0.0.1")

    with pytest.raises(DeliveryError, match="CERTIFICATE_VERIFY_FAILED"):
        deliver(tmp_path, tls)
