"""Turns the bytes of one connection into requests, without any I/O. httptools (llhttp) checks the syntax.

connection.py feeds the bytes in, and takes the requests out. A request's *head* is its request line and its headers,
and its *target* is the URL in that line. httptools leaves these rules of RFC 9110 and 9112 to us:
1. The target and each header have a limited length, and the headers a limited number.
2. The version is 1.0 or 1.1. A request in 1.1 names its host. A header such as Content-Type may occur only once.
3. The only transfer coding is `chunked`, and in HTTP/1.0 it ends the connection. Trailers are dropped.
4. A request to upgrade to another protocol is served as plain HTTP, and so is what follows it.
5. The requests before an error stay valid, and nothing after it is read.
"""

import re
from collections import deque
from collections.abc import Callable
from typing import Final

from httptools import HttpParserCallbackError, HttpParserError, HttpParserUpgrade, HttpRequestParser
from msgspec import Struct
from multidict import CIMultiDict, istr

from raftpay.gateway.problems import ProblemError, problem

# The longest target, header name or header value, and the most headers or trailers.
_LINE_BYTES_MAX: Final = 8190
_HEADERS_MAX: Final = 128
# `feed` takes at most this many bytes, which limits the number of pipelined requests that are built in advance.
PIECE_BYTES: Final = 8 * 1024
# httptools buffers a header, and reports it only when the next one begins. If this many bytes are fed without any
# callback, a line must be too long.
_UNREPORTED_BYTES_MAX: Final = 2 * (_LINE_BYTES_MAX + PIECE_BYTES)
_SINGLE_HEADERS: Final = frozenset(
    b"content-length content-location content-range content-type etag host max-forwards server transfer-encoding "
    b"user-agent".split()
)
_ABSOLUTE_TARGET: Final = re.compile(r"[A-Za-z]+://[^/?#]")

# An `istr` is looked up without being put in lower case first.
HOST: Final = istr("Host")
CONTENT_LENGTH: Final = istr("Content-Length")
_TRANSFER_ENCODING: Final = istr("Transfer-Encoding")


class ParsedRequest(Struct):
    """A request whose head has arrived."""

    method: str
    # The target of the request line, with its query, and not decoded.
    raw_path: str
    # "1.0" or "1.1".
    version: str
    headers: CIMultiDict[str]
    # Whether the connection can carry another request after this one.
    keep_alive: bool
    # The pieces of the body that are parsed and not yet taken, and whether the last one has been parsed.
    body: list[bytes] = []
    is_complete: bool = False

    @property
    def awaits_continue(self) -> bool:
        """Whether the caller may hold its body back until it gets a 100."""
        if self.is_complete or self.version == "1.0":
            return False
        return self.headers.get("Expect", "").lower() == "100-continue"

    def take_body(self) -> bytes:
        data = b"".join(self.body)
        self.body.clear()
        return data


class RequestReader[RequestT: ParsedRequest]:
    """Appends each request to `requests` once its head is whole, and then adds its body as that arrives."""

    def __init__(self, make_request: Callable[[str, str, str, CIMultiDict[str], bool], RequestT]) -> None:
        self._make_request = make_request
        self.requests: Final[deque[RequestT]] = deque()
        # The error with which to answer invalid HTTP, or None while all input was valid.
        self.error: ProblemError | None = None
        self._parser = self._new_parser()
        # The bytes that were fed since the parser last reported a part of a request.
        self._unreported_bytes = 0
        # The parts of the head, or the trailers, that are being read.
        self._target = b""
        self._headers: CIMultiDict[str] = CIMultiDict()
        # The request whose body is being read.
        self._current: RequestT | None = None

    def feed(self, piece: bytes) -> None:
        """Parse the next bytes of the connection. Invalid HTTP sets `error` instead of raising."""
        self._unreported_bytes += len(piece)
        while piece and self.error is None:
            try:
                self._parser.feed_data(piece)
                break
            except HttpParserUpgrade as upgrade:
                # The exception's argument is the offset in `piece` at which the parser has stopped.
                piece = self._decline_upgrade() + piece[upgrade.args[0] :]
            except HttpParserCallbackError as error:
                # httptools wraps what a callback below has raised.
                if not isinstance(error.__context__, ProblemError):
                    raise
                self.error = error.__context__
            except HttpParserError:
                self.error = _malformed()
        if self._unreported_bytes > _UNREPORTED_BYTES_MAX:
            self.error = _malformed()
        # A request that the error has cut short is dropped, unless the connection has taken it already.
        if self.error is not None and self.requests and not self.requests[-1].is_complete:
            self.requests.pop()

    def close(self) -> None:
        """Break the reference cycles, so that the connection's memory is freed at once."""
        self.requests.clear()
        del self._parser, self._make_request, self._current

    def _new_parser(self) -> HttpRequestParser:
        parser = HttpRequestParser(self)
        # Only our own `keep_alive` decides when the connection ends. Without this leniency, llhttp would also obey
        # `Connection: close` in a trailer, and fail the next request, which behind a proxy is another caller's.
        parser.set_dangerous_leniencies(lenient_keep_alive=True)
        return parser

    def _decline_upgrade(self) -> bytes:
        """Start a new parser after an upgrade request, and return a made-up head to feed it first.

        httptools stops at the end of such a request's head. The made-up head has the same framing, so the new parser
        reads what follows as the body of the current request.
        """
        assert self._current is not None
        headers = self._current.headers
        self._parser = self._new_parser()
        if _TRANSFER_ENCODING in headers:
            return b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
        return b"PUT / HTTP/1.1\r\nContent-Length: %b\r\n\r\n" % headers.get(CONTENT_LENGTH, "0").encode()

    # ---- the callbacks of httptools

    def on_url(self, part: bytes) -> None:
        self._unreported_bytes = 0
        self._target += part
        if len(self._target) > _LINE_BYTES_MAX:
            raise _malformed()

    def on_header(self, name: bytes, value: bytes) -> None:
        self._unreported_bytes = 0
        headers = self._headers
        key = name.decode()
        if len(name) > _LINE_BYTES_MAX or len(value) > _LINE_BYTES_MAX or len(headers) >= _HEADERS_MAX:
            raise _malformed()
        if key in headers and name.lower() in _SINGLE_HEADERS:
            raise _malformed()
        headers.add(key, value.rstrip(b" \t").decode("utf-8", "surrogateescape"))

    def on_headers_complete(self) -> None:
        headers = self._headers
        target = self._target.decode("utf-8", "surrogateescape")
        self._headers = CIMultiDict()
        self._target = b""
        if self._current is not None:
            return  # This was the head from `_decline_upgrade`.
        parser = self._parser
        method = parser.get_method().decode()
        version = parser.get_http_version()
        request = self._make_request(method, target, version, headers, parser.should_keep_alive())
        if version != "1.0" and (version != "1.1" or HOST not in headers):
            raise _malformed()
        if method == "CONNECT":
            request.keep_alive = False  # What follows is meant for a tunnel.
        elif target[0] != "/" and (method, target) != ("OPTIONS", "*") and not _ABSOLUTE_TARGET.match(target):
            raise _malformed()
        if _TRANSFER_ENCODING in headers:
            _check_chunked(headers)
            request.keep_alive &= version == "1.1"
        self._current = request
        self.requests.append(request)

    def on_body(self, part: bytes) -> None:
        assert self._current is not None
        self._unreported_bytes = 0
        self._current.body.append(part)

    def on_message_complete(self) -> None:
        assert self._current is not None
        # An upgrade request is reported as complete before its body, which `_decline_upgrade` has yet to bring in.
        if not self._parser.should_upgrade():
            self._current.is_complete = True
            self._current = None
            self._headers.clear()  # These are the trailers.


def _check_chunked(headers: CIMultiDict[str]) -> None:
    *others, last = headers[_TRANSFER_ENCODING].lower().split(",")
    if last.strip(" \t") != "chunked" or CONTENT_LENGTH in headers:
        raise _malformed()
    if others:
        raise problem("unsupported", "found several transfer codings, expected only chunked: do not compress the body")


def _malformed() -> ProblemError:
    limits = f"at most {_HEADERS_MAX} headers, and at most {_LINE_BYTES_MAX:,} bytes in the URL and in each header"
    error = problem("malformed", f"expected valid HTTP/1.1, with {limits}")
    # Do not claim that the payment never happened: a proxy may have broken only this attempt, after a good one.
    error.problem.happened = "not_this_time"
    return error
