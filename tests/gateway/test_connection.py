"""How a connection frames replies, and what it does with callers who are slow, hasty or wrong."""

import asyncio
import contextlib
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftpay.gateway.certificate import HttpsCertificate
from raftpay.gateway.connection import ReplyStream
from raftpay.gateway.gateway import GatewayOptions
from raftpay.gateway.limits import Limits
from raftpay.gateway.routes import ApiCall, route
from tests.gateway.web import certify, in_thread, request_of

pytestmark = pytest.mark.usefixtures("proxies_allowed")

HEALTH = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
LAST = b"GET /none HTTP/1.0\r\n\r\n"
UPLOAD = (
    b"PUT /v1/accounts/%b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
)


def statuses(replies):
    return [*map(int, re.findall(rb"HTTP/1\.[01] (\d{3}) ", replies))]


def test_a_caller_who_reads_no_replies_is_made_to_wait_and_gets_them_all_later(web):
    request = b"GET /docs HTTP/1.1\r\nHost: localhost\r\nPadding: %b\r\n\r\n" % (b"x" * 2000)
    with socket.create_connection(web.address, timeout=0.5) as connection, ThreadPoolExecutor(1) as pool:
        sent_bytes = 0
        with pytest.raises(TimeoutError):  # noqa: PT012 - only the last send waits
            while sent_bytes < 100_000_000:
                sent_bytes += connection.send(request[sent_bytes % len(request) :])
        assert web("GET", "/healthz").status == 200

        connection.settimeout(60)
        with connection.makefile("rb") as stream:
            replies = pool.submit(stream.read)
            connection.sendall(request[sent_bytes % len(request) :] + LAST)

            assert statuses(replies.result()) == [200] * (sent_bytes // len(request) + 1) + [404]


@pytest.mark.parametrize(
    ("name", "body", "expected"),
    [
        (b"framed", b'12\r\n{"currency":"EUR"}\r\n0\r\n\r\nnonsense\r\n', [201, 400]),
        (b"broken", b"nonsense\r\n", [408]),
    ],
)
def test_nonsense_after_a_body_is_refused_after_its_reply_and_nonsense_within_it_at_once(web, name, body, expected):
    with socket.create_connection(web.address, timeout=15) as connection, connection.makefile("rb") as stream:
        connection.sendall(UPLOAD % name)
        assert stream.readline() == b"HTTP/1.1 100 Continue\r\n"

        connection.sendall(body)

        assert statuses(stream.read()) == expected


def test_a_request_for_another_protocol_is_answered_in_http_like_those_after_it(web):
    upgrade = HEALTH[:-2] + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"

    assert statuses(web.raw(upgrade + upgrade + LAST)) == [200, 200, 404]


def test_a_download_over_http_1_0_ends_by_closing_the_connection(web, accounts):
    path = f"/v1/accounts/{accounts[0]}/statement.csv?to=2020-01-01"

    reply = web.raw(f"GET {path} HTTP/1.0\r\nConnection: keep-alive\r\n\r\n".encode())

    assert reply.partition(b"\r\n\r\n")[2] == web("GET", path).data != b""


def test_a_connection_is_closed_when_it_has_been_idle_but_not_during_a_long_poll(cluster):
    poll = b"GET /v1/changes?after=end&wait=1 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with in_thread(GatewayOptions(cluster.addresses, limits=Limits(idle_s_max=0.5))) as web:
        assert statuses(web.raw(poll + b"GET /healthz HTTP/1.1\r\nHo")) == [200]


def put(name, *headers, version=b"1.1"):
    lines = [b"PUT /v1/accounts/%b HTTP/%b" % (name, version), b"Host: localhost", b"Content-Type: application/json"]
    return b"\r\n".join([*lines, *headers, b"", b""])


BODY = b'{"currency":"EUR"}'
LENGTH = b"Content-Length: 18"
CHUNKED = b"Transfer-Encoding: chunked"
CHUNKS = b"12\r\n%b\r\n0\r\n" % BODY
H2C = b"Connection: Upgrade\r\nUpgrade: h2c"
# What is sent before LAST, and the statuses that come back. They end with 404 if the connection has stayed open.
EXCHANGES = {
    "trailer": (put(b"t", CHUNKED) + CHUNKS + b"Raftpay-Wait: x\r\n\r\n" + put(b"t", LENGTH) + BODY, [201, 200, 404]),
    "trailer that closes": (put(b"tc", CHUNKED) + CHUNKS + b"Connection: close\r\n\r\n", [201, 404]),
    "h2c with a body": (put(b"h", H2C, LENGTH) + BODY + put(b"h", H2C, CHUNKED) + CHUNKS + b"\r\n", [201, 200, 404]),
    "request as a body": (HEALTH[:-2] + H2C + b"\r\nContent-Length: %d\r\n\r\n" % len(HEALTH) + HEALTH, [200, 404]),
    "junk after a request": (put(b"j", LENGTH) + BODY + b"junk\r\n", [201, 400]),
    "large body after a bad head": (put(b"l", b"Bad Name: 1") + b" " * 20_000_000, [400]),
    "gzip": (put(b"g", b"Transfer-Encoding: gzip, chunked") + CHUNKS + b"\r\n", [501]),
    "chunks in 1.0": (put(b"c", CHUNKED, b"Connection: keep-alive", version=b"1.0") + CHUNKS + b"\r\n", [201]),
    "no 100 in 1.0": (
        put(b"e", b"Expect: 100-continue", b"Content-Length: 20000", version=b"1.0") + BODY.ljust(20_000),
        [201],
    ),
    "2.0": (HEALTH.replace(b"1.1", b"2.0"), [400]),
    "0.9": (HEALTH.replace(b"1.1", b"0.9"), [400]),
    "leading zeros": (put(b"z", b"Content-Length: %b18" % (b"0" * 5000)) + BODY, [201, 404]),
    "trailing spaces": (put(b"s", LENGTH, b"Raftpay-Lineage: 0 \t") + BODY, [201, 404]),
    "tunnel": (b"CONNECT localhost:1 HTTP/1.1\r\nHost: localhost\r\n\r\n" + HEALTH, [404]),
}


@route("GET", "/v1/download/{id}")
async def download(call: ApiCall) -> ReplyStream:
    call.begin("text/plain")
    await call.write(b"x" * 5_000_000)
    if call.id == "aborted":
        call.abort()
    elif call.id == "failed":
        raise RuntimeError("a fault")
    elif call.id == "stopped":
        raise asyncio.CancelledError
    return call.stream


@pytest.fixture(scope="module", params=["http", "https"])
def connect(request, cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("https")
    context = certify(folder)
    certificate = HttpsCertificate(folder / "crt", folder / "key") if request.param == "https" else None

    @contextlib.contextmanager
    def connect(data):
        """Send the bytes, with account ids of this scheme's own, and yield the socket and its stream."""
        connection = socket.create_connection(web.address, timeout=15)
        if certificate:
            connection = context.wrap_socket(connection, server_hostname="127.0.0.1", suppress_ragged_eofs=False)
        with connection, connection.makefile("rb") as stream:
            connection.sendall(data.replace(b"/accounts/", f"/accounts/{request.param}-".encode()))
            yield connection, stream

    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    with in_thread(GatewayOptions(cluster.addresses), certificate, [download]) as web:
        yield connect


@pytest.mark.parametrize("name", EXCHANGES)
def test_requests_are_framed_as_the_standard_says(connect, name):
    sent, expected = EXCHANGES[name]
    with connect(sent + LAST) as (_, stream):
        assert statuses(stream.read()) == expected


def test_a_header_that_never_ends_is_refused(connect):
    with connect(HEALTH[:-2] + b"X: " + b"x" * 50_000) as (_, stream):
        assert statuses(stream.read()) == [400]


def test_too_many_headers_are_named_as_that(web):
    reply = web.raw(HEALTH[:-2] + b"".join(b"X-%d: 1\r\n" % number for number in range(130)) + b"\r\n")

    assert (statuses(reply), b"at most 128 headers" in reply) == ([400], True)


def test_a_refusal_of_a_body_that_is_held_back_says_that_the_connection_closes(connect):
    with connect(UPLOAD % b"no/such/route") as (_, stream):
        assert stream.read().startswith(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n")


def test_a_caller_who_ends_its_side_gets_all_its_replies(connect):
    with connect((put(b"half", LENGTH) + BODY) * 2) as (connection, stream):
        socket.socket.shutdown(connection, socket.SHUT_WR)

        assert statuses(stream.read()) == [201, 200]


@pytest.mark.parametrize("ending", [b"aborted", b"failed", b"stopped"])
def test_only_a_whole_download_over_http_1_0_ends_without_an_error(connect, ending):
    with connect(b"GET /v1/download/whole HTTP/1.0\r\n\r\n") as (_, stream):
        assert len(stream.read().partition(b"\r\n\r\n")[2]) == 5_000_000
    with (
        connect(b"GET /v1/download/%b HTTP/1.0\r\n\r\n" % ending) as (_, stream),
        pytest.raises((ConnectionResetError, ssl.SSLError)),
    ):
        stream.read()


@pytest.mark.parametrize("headers", [{"X": "a\r\nY: b"}, {"X": "a\n"}, {"X\r": "a"}, {"X": "\0"}])
def test_the_head_of_a_reply_refuses_line_breaks(headers):
    with pytest.raises(ValueError, match="line break"):
        ReplyStream(request_of("/"), 200, headers, 0)
