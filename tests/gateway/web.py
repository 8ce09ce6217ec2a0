"""Gateways for tests, and a plain HTTP client."""

import asyncio
import contextlib
import datetime
import http.client
import ipaddress
import json
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from multidict import CIMultiDict

from raftpay.gateway import server
from raftpay.gateway.connection import HttpRequest
from raftpay.gateway.gateway import Gateway, GatewayOptions
from raftpay.gateway.limits import Limits
from raftpay.local.ports import free_ports


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    data: bytes

    @property
    def json(self):
        return json.loads(self.data)

    def __getitem__(self, key):
        return self.json[key]

    @property
    def verdict(self):
        """Of a problem."""
        assert self.headers["Content-Type"] == "application/problem+json", self.data
        assert self["status"] == self.status
        return self.status, self["code"], self["happened"], self["retry"]


@dataclass
class Http:
    url: str
    token: str = ""
    context: object = None

    @property
    def address(self):
        return urlsplit(self.url).hostname, urlsplit(self.url).port

    def connect(self):
        if self.context:
            return http.client.HTTPSConnection(*self.address, timeout=60, context=self.context)
        return http.client.HTTPConnection(*self.address, timeout=60)

    def __call__(self, method, path, body=None, **headers):
        """body: bytes are sent as they are, anything else as JSON. In the names of headers, _ stands for -."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        if body is not None:
            headers.setdefault("Content-Type", "application/json")
            body = body if isinstance(body, bytes) else json.dumps(body).encode()
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        with contextlib.closing(self.connect()) as connection:
            connection.request(method, urlsplit(self.url).path + path, body, headers)
            reply = connection.getresponse()
            return Reply(reply.status, reply.headers, reply.read())

    def get(self, path):
        reply = self("GET", path)
        assert reply.status == 200, reply.data
        return reply.json

    def make(self, path, **body):
        reply = self("PUT", path, body)
        assert reply.status == 201, reply.data
        return reply.json

    def pay(self, id_, debit, credit, amount, **more):
        body = {"debit_account": debit, "credit_account": credit, "amount": str(amount), **more}
        return self("PUT", f"/v1/transfers/{id_}", body)

    def raw(self, request):
        """All that comes back for these bytes, until the gateway closes the connection."""
        with socket.create_connection(self.address, timeout=60) as connection, connection.makefile("rb") as stream:
            connection.sendall(request)
            return stream.read()

    @contextlib.contextmanager
    def stream(self, path, **headers):
        """Yields an iterator of server-sent events, each a dict of its fields."""
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        with contextlib.closing(self.connect()) as connection:
            path = urlsplit(self.url).path + path
            connection.request("GET", path, headers={"Authorization": f"Bearer {self.token}", **headers})
            with connection.getresponse() as reply:
                assert (reply.status, reply.headers["Content-Type"]) == (200, "text/event-stream")
                yield _events(reply)


def request_of(target, headers=(), remote="127.0.0.1") -> HttpRequest:
    """A GET from any address, whose connection is closed."""
    connection = SimpleNamespace(remote=remote, has_ended=False, transport=_ClosedTransport())
    return HttpRequest(
        "GET", target, "1.1", CIMultiDict(headers), keep_alive=True, connection=connection, is_complete=True
    )


class _ClosedTransport(asyncio.Transport):
    def is_closing(self):
        return True


def _events(lines):
    event = {}
    for line in lines:
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name:
            event[name] = json.loads(value) if name == "data" else value
        else:
            if "data" in event:
                yield event
            event = {}


@contextlib.contextmanager
def in_thread(options: GatewayOptions, tls=None, routes=()) -> Iterator[Http]:
    """A gateway in this process."""
    listener, stop = server.listen("127.0.0.1", 0, options, has_https=False), threading.Event()

    async def serve():
        async with server.serving(Gateway(options, routes, certificate=tls), listener, grace_s=5):
            await asyncio.to_thread(stop.wait)

    url = server.url_of(listener, has_https=tls is not None)
    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    try:
        yield Http(url)
    finally:
        stop.set()
        thread.join()


def certify(folder, *, shift_s=0) -> ssl.SSLContext:
    """Writes a new `crt` and `key` for HTTPS, and returns a context that trusts only them.

    They are valid for an hour on either side of `shift_s` from now.
    """
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=gateway.example.org")
    now, hour = datetime.datetime.now(datetime.UTC), datetime.timedelta(hours=1)
    now += datetime.timedelta(seconds=shift_s)
    hosts = [x509.IPAddress(ipaddress.ip_address("127.0.0.1")), x509.DNSName("gateway.example.org")]
    unsigned = x509.CertificateBuilder(name, name, key.public_key(), 1, now - hour, now + hour)
    signed = unsigned.add_extension(x509.SubjectAlternativeName(hosts), critical=False).sign(key, hashes.SHA256())
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    (folder / "crt").write_bytes(signed.public_bytes(pem))
    (folder / "key").write_bytes(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(folder / "crt")
    return context


def start(port: int, *options: object, stderr=None) -> subprocess.Popen:
    """`raftpay serve`, once it listens."""
    command = [sys.executable, "-m", "raftpay_cli", "serve", "--listen", f"127.0.0.1:{port}", *map(str, options)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=stderr, text=True)
    with process.stdout:
        assert f"://127.0.0.1:{port}" in process.stdout.readline()
    return process


@contextlib.contextmanager
def in_process(port: int, *options: object, stderr=None) -> Iterator[subprocess.Popen]:
    process = start(port, *options, stderr=stderr)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def nowhere(**limits):
    """A gateway whose cluster is down."""
    return in_thread(GatewayOptions([f"127.0.0.1:{free_ports(1)[0]}"], limits=Limits(**limits)))
