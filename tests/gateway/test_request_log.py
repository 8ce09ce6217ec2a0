"""What a gateway and the nodes log about requests, and that they never log a token."""

import json
import signal

from raftpay.local.ports import free_ports
from raftpay.protocol import Role
from tests.gateway.web import Http, in_process

TRACE = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def test_requests_and_refusals_are_logged_as_json_without_tokens(secure_cluster, admin, tmp_path):
    token, (port,) = admin.add_access("watcher", Role.READER), free_ports(1)
    options = "--config", secure_cluster.config.path, "--access-log", "--log-format", "json", "--workers", 1
    web = Http(f"http://127.0.0.1:{port}", token)

    with open(tmp_path / "log", "w") as log, in_process(port, *options, stderr=log) as gateway:
        traced = web("GET", "/v1/accounts?prefix=private", X_Request_Id="order-17", traceparent=TRACE)
        unnamed = web("GET", "/healthz", X_Request_Id="two words", traceparent="nonsense")
        forbidden = [web("PUT", "/v1/accounts/x", {"currency": "EUR"}) for _ in range(3)]
        wrong = [Http(web.url, "another-systems-secret")("GET", "/v1/accounts") for _ in range(2)]
        created = Http(web.url, admin.add_access("opener", Role.PAYER))("PUT", "/v1/accounts/new", {"currency": "EUR"})
        gateway.send_signal(signal.SIGTERM)
        gateway.wait()

    text = (tmp_path / "log").read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    requests = [line for line in lines if line["message"] == "request"]
    warnings = [(line["message"], line.get("caller"), line["status"]) for line in lines if line["level"] == "WARNING"]
    replies = [traced, unnamed, *forbidden, *wrong, created]
    assert [(one["request_id"], one["status"]) for one in requests] == [
        (reply.headers["X-Request-Id"], reply.status) for reply in replies
    ]
    assert {"request_id": "order-17", "traceparent": TRACE, "caller": "watcher"}.items() <= requests[0].items()
    assert (len(requests[1]["request_id"]), requests[1].get("traceparent")) == (32, None)
    assert created.status == 201
    assert warnings == [("call refused", "watcher", 403), ("login refused", None, 401)]
    for secret in (token.partition(".")[2], "another-systems", "private"):
        assert secret not in text
