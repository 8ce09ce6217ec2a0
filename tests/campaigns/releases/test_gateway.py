"""An earlier gateway and the present one get the same bytes, and give the same replies, metrics and log lines.

Both serve one cluster. `@@@` in a request stands for a name of the gateway, so that each makes records of its own.
"""

import contextlib
import json
import os
import re
import socket
import ssl
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass

import pytest

from bench.cluster import loaded_cluster
from raftpay import Account, Client, Transfer
from raftpay.gateway import server
from raftpay.gateway.gateway import GatewayOptions
from raftpay.protocol import Role
from tests.gateway.merchants import check_merchants
from tests.gateway.web import certify, in_thread
from tests.releases.table import PRESENT, RELEASES

pytestmark = pytest.mark.long

BEFORE = [release for release in RELEASES if release.hold in ("0.5.0", "0.6.0")]
SERVE = """
import json, sys
from pathlib import Path
from raftpay.gateway import server
from raftpay.gateway.gateway import GatewayOptions
from raftpay.gateway.limits import Limits

addresses, nodes_ca = json.loads(sys.argv[1])
limits = Limits(body_s_max=2, idle_s_max=4, bulk_bytes_max=1_000_000, failed_logins_max=3)
settings = {"limits": limits, "prefix": "/ledger", "has_access_log": bool(nodes_ca)}
options = GatewayOptions(addresses, nodes_ca and Path(nodes_ca), **settings)
listener = server.listen("127.0.0.1", 0, options, has_https=False)
print(listener.getsockname()[1], flush=True)
load = getattr(server, "tls_context", None) or server.HttpsCertificate
server.serve(options, listener, nodes_ca and load(Path("crt"), Path("key")), workers=1, logs_json=True)
"""
# Times, and the ids that a gateway gives to requests.
VARYING = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\w{3}, \d\d \w{3} \d{4} [\d:]+ GMT|\b[0-9a-f]{32}\b")
OLD, NEW = "zzx", "zzy"
JSON = "Content-Type: application/json"
CHUNKED = "Transfer-Encoding: chunked"
PAYMENT = '{"debit_account":"w:@@@1","credit_account":"w:@@@2","amount":"5"}'


@dataclass
class Send:
    """Send this text, and then read a reply for each of these methods."""

    text: str
    methods: tuple[str, ...]

    def __add__(self, other):
        return Send(self.text + other.text, self.methods + other.methods)


def head(line, *headers, version="1.1"):
    lines = [f"{line} HTTP/{version}", "Host: localhost", "Authorization: Bearer TOKEN", *headers, "", ""]
    return Send("\r\n".join(lines), (line.split()[0],))


def whole(line, body, *headers, version="1.1"):
    return head(line, JSON, f"Content-Length: {len(body)}", *headers, version=version) + Send(body, ())


def chunks(length, size):
    """A payment in one chunk, and then spaces in chunks of this size, until it has this length."""
    spaces = " " * (length - len(PAYMENT))
    pieces = [PAYMENT, *(spaces[start : start + size] for start in range(0, len(spaces), size)), ""]
    return Send("".join(f"{len(piece):x}\r\n{piece}\r\n" for piece in pieces), ())


def raw(text):
    return Send(text, ("GET",))


def api_calls(tag):
    """Yield calls of all kinds that make and read records, for one caller."""
    yield whole(f"PUT /v1/accounts/w:@@@{tag}", '{"currency":"EUR"}')
    yield whole(f"PUT /v1/accounts/outside@@@{tag}", '{"currency":"EUR"}')
    yield whole(f"PATCH /v1/accounts/w:@@@{tag}", '{"frozen":true}')
    for payment in (PAYMENT, PAYMENT, PAYMENT.replace("5", "6")):
        yield whole(f"PUT /v1/transfers/@@@{tag}", payment)
    yield whole(f"PUT /v1/transfers/@@@{tag}-far", PAYMENT.replace("w:@@@2", "far"))
    yield whole(f"PUT /v1/holds/@@@{tag}-hold", PAYMENT)
    yield whole(f"POST /v1/holds/@@@{tag}-hold/post", "{}", f"Idempotency-Key: @@@{tag}-post")
    yield whole(f"PUT /v1/transactions/@@@{tag}-legs", f'{{"legs":[{PAYMENT},{PAYMENT}]}}')
    yield whole("POST /v1/batches", f'{{"transfers":[{{"id":"@@@{tag}-item",{PAYMENT[1:]}]}}')
    for path in ("accounts/w:@@@1", "accounts/far", "accounts/w:@@@1/balance", "accounts/w:@@@1/transfers?limit=999"):
        yield head(f"GET /v1/{path}")
    for path in (f"transfers/@@@{tag}", f"holds/@@@{tag}-hold", f"transactions/@@@{tag}-legs"):
        yield head(f"GET /v1/{path}")


def exchanges():
    """Yield what is sent on each connection, as one Send or as a list of them."""
    lookup, close = head("GET /v1/accounts/w:@@@1"), "Connection: close"
    paths = "/gateway.json", "/ledger", "/ledger/healthz", "/none", "/v1/none", "/v1/accounts/far"
    # A long page, a download, and an error of each.
    paths += "/v1/accounts?prefix=wide", "/v1/accounts?limit=0", "/v1/accounts/far/statement.csv?to=2020-01-01"
    paths += "/v1/accounts/none/statement.csv", "/v1/changes/stream?after=wrong"
    for path in paths:
        yield [head(f"{method} {path}") for method in ("GET", "HEAD", "OPTIONS", "DELETE")]
        yield head(f"GET {path}", close)
        yield head(f"GET {path}", version="1.0")
        yield head(f"HEAD {path}", "Connection: keep-alive", version="1.0")
    yield head("HEAD /v1/changes/stream")
    yield head("GET /v1/accounts/far", "Connection: keep-alive", version="1.0")

    targets = "*", "http://localhost/v1/accounts/far?x=1", "/v1/accounts/far#x", "/v1/accounts/%66ar", "/v1/accounts/é"
    targets += "/v1/accounts/a%20b", "/v1/accounts?id=far&id=w%3Anear", "/v1/accounts?limit=1&limit=2", "far", "//x"
    for target in (*targets, "/v1/transfers?from=2026-01-31+01:00", "/" + "x" * 8189, "/" + "x" * 8190):
        yield head(f"GET {target}")
    yield head("OPTIONS *")
    headers = "If-Match: x", "Origin: http://example.org", "X-Request-Id: mine", "Host: twice", "Bad Name: 1", "X: \0"
    headers += "X: " + "x" * 8189, "X: " + "x" * 8191, "Content-Length: -1", "Content-Length: 0", "X: 1\r\n folded"
    for header in (*headers, "\r\n".join(["X: 1"] * 126), "\r\n".join(["X: 1"] * 127)):
        yield head("GET /v1/accounts/far", header)
    for version in ("1.2", "x"):
        yield head("GET /v1/accounts/far", version=version)
    for text in ("nonsense\r\n\r\n", "GET / HTTP/1.1\r\n\r\n", "GET / HTTP/1.1\nHost: localhost\n\n"):
        yield raw(text)
    for line in ("", *["Authorization: Bearer wrong.token\r\n"] * 5, "Authorization: Basic x\r\n"):
        yield raw(f"GET /v1/accounts/far HTTP/1.1\r\nHost: localhost\r\n{line}\r\n")

    options = "Raftpay-Lineage: 0", "Raftpay-Lineage: 7", "Raftpay-Lineage: x", "Raftpay-Repeat: true"
    options += "Raftpay-Wait: x", "Content-Encoding: gzip", CHUNKED, close, "Expect: 100-continue"
    options += "Connection: Upgrade\r\nUpgrade: h2c", "Connection: Upgrade\r\nUpgrade: websocket"
    for number, option in enumerate(options):
        yield whole(f"PUT /v1/transfers/@@@option{number}", PAYMENT, option)
    for body in ("", "{", "[]", '{"amount":"1","amount":"1"}', PAYMENT.replace('"5"', "5"), PAYMENT.ljust(256 * 1024)):
        yield whole("PUT /v1/transfers/@@@body", body)
    yield whole("POST /v1/transfers", PAYMENT)
    yield whole("GET /v1/accounts/far", PAYMENT)
    yield head("PUT /v1/transfers/@@@type", "Content-Length: 2") + Send("{}", ())

    # Chunked, oversized, and refused before the body is read.
    for size in (1, 1000):
        yield head(f"PUT /v1/transfers/@@@chunks{size}", JSON, CHUNKED) + chunks(20_000, size)
    yield head("PUT /v1/transfers/@@@broken", JSON, CHUNKED) + Send("x\r\n", ())
    yield head("PUT /v1/transfers/@@@large", JSON, CHUNKED) + chunks(256 * 1024 + 1, 5000)
    yield whole("PUT /v1/transfers/@@@large", PAYMENT.ljust(256 * 1024 + 1))
    yield whole("POST /v1/batches", "{}".ljust(1_000_000))
    yield whole("POST /v1/batches", "{}".ljust(1_000_001))
    yield whole("PUT /v1/none", " " * 700_000)
    yield [head("PUT /v1/none", "Content-Length: 2"), Send("{}", ()) + lookup]

    # Pipelined.
    yield lookup + whole("PUT /v1/transfers/@@@piped", PAYMENT) + head("HEAD /healthz") + head("GET /none") + lookup
    yield sum([lookup] * 300, head("GET /v1/accounts?prefix=wide"))
    yield head("GET /healthz", "Connection: Upgrade", "Upgrade: websocket") + lookup
    yield [lookup, raw("nonsense\r\n\r\n")]

    # Slow: a body that waits for its turn, and a body and a head that never end.
    length = f"Content-Length: {len(PAYMENT)}"
    yield [head("PUT /v1/transfers/@@@late", JSON, length, "Expect: 100-continue"), Send(PAYMENT, ("PUT",))]
    yield head("PUT /v1/transfers/@@@never", JSON, length) + Send("{", ())
    yield raw("GET / HTTP/1.1\r\nHo")


def read_reply(stream, method):
    """Return the status line, the sorted headers and the body, or None if the connection was closed."""
    if not (status := stream.readline()):
        return None
    headers = dict(line.decode().rstrip().split(": ", 1) for line in iter(stream.readline, b"\r\n"))
    if "Server" in headers:
        headers["Server"] = "any"
    body = b""
    if method == "HEAD" or b" 100 " in status:
        pass
    elif "Transfer-Encoding" in headers:
        while piece := stream.read(int(stream.readline(), 16) + 2)[:-2]:
            body += piece
    else:
        body = stream.read(int(headers.get("Content-Length", -1)))
    if headers.get("Content-Type", "").endswith("json"):
        # The earlier gateways end JSON without a line break.
        body = body.removesuffix(b"\n")
        headers["Content-Length"] = "Content-Length" in headers
    return status.decode(), sorted(headers.items()), body.decode()


class Served:
    """A gateway of one release."""

    def __init__(self, stack, name, code, folder, arguments, tls):
        self.name, self._tls, self._log = name, tls, folder / f"{name}.log"
        self._process = stack.enter_context(
            subprocess.Popen(
                [sys.executable, "-c", SERVE, json.dumps(arguments)],
                cwd=folder,
                env=os.environ | code.environment,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(self._log.open("w")),
            )
        )
        stack.callback(self._process.kill)
        self._port = int(self._process.stdout.readline())

    def exchange(self, sends, token):
        """Return the replies. The last is that to a further request, which shows whether the connection is open."""
        replies = []
        connection = socket.create_connection(("127.0.0.1", self._port), timeout=60)
        connection = self._tls.wrap_socket(connection, server_hostname="127.0.0.1") if self._tls else connection
        with connection, connection.makefile("rb") as stream:
            for send in [*sends, head("GET /healthz")]:
                try:
                    connection.sendall(send.text.replace("@@@", self.name).replace("TOKEN", token).encode())
                    replies += [read_reply(stream, method) for method in send.methods]
                except (ConnectionError, ssl.SSLError):
                    replies.append(None)
        return replies

    def masked(self, value):
        return VARYING.sub("", json.dumps(value).replace(self.name, "@@@"))

    def counts(self, token):
        text = self.exchange([head("GET /metrics")], token)[0][2]
        text = re.sub(r".*raftpay_gateway_certificate_.*\n", "", text)
        return re.sub(r'(le="[\d.]+"}|_sum\S+) \S+', r"\1", text).splitlines()

    def stop(self):
        """Return the lines of the log without their times. Of warnings, whose rate is limited, only the first count."""
        self._process.terminate()
        assert self._process.wait(60) == 0
        kept = {}
        for number, line in enumerate(map(json.loads, self._log.read_text().splitlines())):
            if "count" not in line:
                key = (line["message"], line.get("caller"), line.get("code")) if line["level"] == "WARNING" else number
                kept.setdefault(key, self.masked(line | {"time": "", "duration_ms": "duration_ms" in line}))
        return list(kept.values())


@pytest.mark.parametrize("release", BEFORE, ids=str)
@pytest.mark.parametrize("has_tls", [True, False])
def test_both_gateways_give_the_same_replies_metrics_and_log_lines(processes, code_of, tmp_path, has_tls, release):
    # The earlier gateways are aiohttp's server, and its older versions treat odd requests differently.
    pytest.importorskip("aiohttp", minversion="3.14.5")
    settings = "[raft]\nelection_timeout_min_s = 2\nelection_timeout_max_s = 4\n" + "[tls]\n" * has_tls
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(loaded_cluster(tmp_path / "data", nodes=1, settings=settings, accounts=0))
        with Client(cluster.addresses, certificate=cluster.config.certificate) as admin:
            ids = ["far", "w:near", *(f"w:{name}{number}" for name in (OLD, NEW) for number in (1, 2))]
            assert admin.create_accounts([Account(id_, "EUR") for id_ in [*ids, *(f"wide{n}" for n in range(90))]])
            assert admin.create_transfers([Transfer("first", "far", "w:near", 1)])
            tokens = {"payer": "none"}
            if has_tls:
                tokens = {role.value: admin.add_access(f"as-{role.value}", role) for role in Role}
                tokens["limited"] = admin.add_access("limited", Role.PAYER, accounts="w:")
        nodes_ca = server.nodes_ca_of(cluster.config.certificate)
        rest = tmp_path, [cluster.addresses, nodes_ca and str(nodes_ca)], certify(tmp_path) if has_tls else None
        old, new = Served(stack, OLD, code_of(release), *rest), Served(stack, NEW, PRESENT, *rest)
        cases = [([send], token) for tag, token in tokens.items() for send in api_calls(tag)]
        cases += [(sends if isinstance(sends, list) else [sends], tokens["payer"]) for sends in exchanges()]

        statuses, differences = Counter(), []
        for sends, token in cases:
            before, now = old.exchange(sends, token), new.exchange(sends, token)
            statuses.update(int(reply[0].split()[1]) for reply in now if reply)
            if old.masked(before) != new.masked(now):
                differences.append((repr(sends[0].text[:200]), old.masked(before)[:900], new.masked(now)[:900]))

        assert not differences, "\n\n".join(map("\n".join, differences))
        expected = {100, 200, 201, 308, 400, 403, 404, 405, 408, 409, 412, 413, 415, 422}
        assert statuses.keys() >= expected | ({401, 429} if has_tls else set())
        assert new.counts(tokens["payer"]) == old.counts(tokens["payer"])
        lines = new.stop()
        assert lines == old.stop()
        assert len(lines) > len(cases) * has_tls


@pytest.mark.parametrize("release", [release for release in RELEASES if release.rolls], ids=str)
def test_tokens_take_turns_on_the_connections_to_earlier_nodes(processes, code_of, tmp_path, release):
    environment = code_of(release).environment
    with (
        loaded_cluster(tmp_path / "data", settings="[tls]\n", accounts=0, environment=environment) as cluster,
        Client(cluster.addresses, certificate=cluster.config.certificate) as admin,
        in_thread(GatewayOptions(cluster.addresses, server.nodes_ca_of(cluster.config.certificate))) as web,
    ):
        assert admin.status().version == release.hold

        check_merchants(web, admin, "merchant")
