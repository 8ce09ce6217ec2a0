"""Sequences of requests, cut at random, give a connection the same requests as h11 reads, or close it.

RAFTPAY_HTTP_STREAMS sets their number, and RAFTPAY_HTTP_SEED the first seed.
"""

import asyncio
import os
import re
from random import Random

import h11
import pytest

from raftpay.gateway.connection import HttpConnection
from raftpay.gateway.limits import ConnectionsByToken
from raftpay.gateway.replies import HttpReply

pytestmark = pytest.mark.medium

FIRST = int(os.environ.get("RAFTPAY_HTTP_SEED", "0"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("RAFTPAY_HTTP_STREAMS", "1000")))
INNER = b"PUT /inner HTTP/1.1\r\nHost: inner\r\n\r\n"
FIELDS = [
    b"Authorization: Bearer a.b",
    b"Raftpay-Wait:backup \t",
    b"Empty:",
    b"Blank:  ",
    b"Text: \xc3\xa9\xff",
    b"Connection: keep-alive",
    b"Connection: Upgrade\r\nUpgrade: h2c",
    b"Upgrade: websocket\r\nConnection: keep-alive, upgrade",
    b"Expect: 100-continue",
]
ODD_FIELDS = [
    b"Connection: close",
    b"Content-Length: 0",
    b"Content-Length: 36",
    b"Content-Length: +3",
    b"Content-Length : 3",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: chunked\t",
    b"Transfer-Encoding: gzip, chunked",
    b"Transfer-Encoding: identity",
    b"Transfer-Encoding:",
    b"Host: twice",
    b" folded",
]
JUNK = [b"", b"\r", b"\n", b"\r\n", b" ", b"\t", b"\0", b":", b";", b",", b"0", b"f", b"\xff", INNER]


def fields(random, choices):
    return b"".join(field + b"\r\n" for field in random.choices(choices, k=random.randrange(3)))


def valid_or_odd_request(random, choices):
    method = random.choice([b"GET", b"PUT", b"POST", b"HEAD", b"OPTIONS"])
    target = random.choice([b"/", b"/a%2Fb?c=d", b"http://host/a", b"/unread"])
    head = b"%b %b HTTP/1.1\r\nHost: host\r\n%b" % (method, target, fields(random, choices))
    pieces = random.choices([b"{}", INNER, b"0\r\n\r\n", b"x" * 9000], [9, 9, 9, 1], k=random.randrange(3))
    match random.randrange(3):
        case 0:
            return head + b"\r\n"
        case 1:
            return head + b"Content-Length: %03d\r\n\r\n%b" % (sum(map(len, pieces)), b"".join(pieces))
    extension = random.choice([b"", b";a=b", b';a="b;"'])
    chunks = b"".join(b"%X%b\r\n%b\r\n" % (len(piece), extension, piece) for piece in pieces)
    return head + b"Transfer-Encoding: chunked\r\n\r\n%b0\r\n%b\r\n" % (chunks, fields(random, choices))


def stream_of(random, *, is_valid):
    choices = FIELDS if is_valid else FIELDS * 3 + ODD_FIELDS
    data = b"".join(valid_or_odd_request(random, choices) for _ in range(random.randint(1, 5)))
    for _ in range(0 if is_valid else random.randrange(3)):
        at = random.randrange(len(data))
        data = data[:at] + random.choice(JUNK) + data[at + random.randrange(3) :]
    return data


def read_by_h11(data):
    """Return each request as [method, target, headers, body]. The body is None if it is broken or stays unread."""
    requests = []
    # RFC 9112 lets a server skip empty lines before a request (2.2) and repeated spaces in its first line (3).
    while data := re.sub(rb"\A[\r\n]*(?:(\S+ ) *([^ \r\n]+ ) *)?", rb"\1\2", data):
        reader = h11.Connection(h11.SERVER)
        reader.receive_data(data)
        try:
            if not isinstance(head := reader.next_event(), h11.Request):
                break
            requests.append([head.method, head.target, list(head.headers), None])
            body = b""
            while isinstance(event := reader.next_event(), h11.Data):
                body += event.data
        except h11.RemoteProtocolError:
            break
        if not isinstance(event, h11.EndOfMessage):
            break
        requests[-1][3] = None if head.target == b"/unread" else body
        data = reader.trailing_data[0]
    return requests


class Wire(asyncio.Transport):
    written = b""
    is_closed = False

    def write(self, data):
        self.written += data

    def is_closing(self):
        return self.is_closed

    def close(self):
        self.is_closed = True

    def pause_reading(self):
        """Bytes that are under way arrive all the same."""

    resume_reading = pause_reading
    write_eof = close


async def read_by_gateway(random, data):
    """Return the requests that reach the handler, and the replies."""
    requests = []

    def raw(text):
        return text.encode("utf-8", "surrogateescape")

    async def answer(request):
        body = None
        if request.raw_path != "/unread":
            body = b""
            try:
                while piece := await connection.read_body(request):
                    body += piece
            except ConnectionError:
                return HttpReply(408, {})
        headers = [(raw(name.lower()), raw(value)) for name, value in request.headers.items()]
        requests.append([raw(request.method), raw(request.raw_path), headers, body])
        return HttpReply(200, {"Number": str(len(requests))})

    tasks = {}
    connection = HttpConnection(answer, ConnectionsByToken(), tasks, connections_max=1, idle_s_max=60)
    connection.connection_made(wire := Wire())
    task = tasks[connection]
    cuts = sorted(random.sample(range(1, len(data)), min(len(data) - 1, random.choice([0, 1, 5, 100]))))
    for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
        connection.data_received(data[start:end])
        if random.random() < 0.3:
            await asyncio.sleep(0)
    connection.eof_received()
    await asyncio.wait_for(task, 60)
    connection.connection_lost(None)
    return requests, wire.written


@pytest.mark.parametrize("is_valid", [True, False])
def test_the_gateway_reads_the_same_requests_as_h11_or_closes(is_valid):
    async def compare():
        count = 0
        for seed in SEEDS:
            data = stream_of(random := Random(seed), is_valid=is_valid)
            expected = read_by_h11(data)

            found, replies = await read_by_gateway(random, data)

            assert found == expected[: len(found)], (seed, data)
            assert [*map(int, re.findall(rb"Number: (\d+)", replies))] == [*range(1, len(found) + 1)], (seed, data)
            if any(body is not None for *_, body in expected[len(found) :]):
                ending = rb"Connection: close" if is_valid else rb"Connection: close|HTTP/1.0 "
                # After an early reply, broken framing in the unread body can only close the connection.
                is_early = not is_valid and found and found[-1][3] is None
                assert is_early or re.search(ending, replies), (seed, data)
            count += len(found)
        return count

    assert asyncio.run(compare()) > len(SEEDS) / 2
