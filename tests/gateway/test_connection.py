"""How a connection frames replies, and what it does with callers who are slow, hasty or wrong."""

import re
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftpay.gateway.gateway import GatewayOptions
from raftpay.gateway.limits import Limits
from tests.gateway.web import in_thread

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
