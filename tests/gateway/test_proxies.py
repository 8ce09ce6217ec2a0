"""What proxies and their probes need of a gateway. test_nginx.py has a real one."""

import json
import re
import urllib.request

import pytest

from raftpay.client.record_client import RecordClient
from raftpay.errors import ConfigError, NotCommitted
from raftpay.gateway.authentication import check_network, source_of
from raftpay.gateway.gateway import GatewayOptions
from raftpay.gateway.limits import Limits
from raftpay.gateway.routes import check_prefix
from tests.gateway.web import in_thread, nowhere, request_of


def test_paths_are_served_with_the_prefix_and_without(cluster, web):
    with in_thread(GatewayOptions(cluster.addresses, prefix=check_prefix("/pay/ledger/"))) as under:
        bare = under("GET", "/pay/ledger")

        assert (bare.status, bare.headers["Location"]) == (308, "/pay/ledger/")
        for path in ("/", "/dashboard.js", "/docs", "/healthz", "/v1/units"):
            assert under("GET", f"/pay/ledger{path}").data == under("GET", path).data == web("GET", path).data
        assert under("GET", "/pay/ledgers/v1/units").status == 404
        assert under.get("/pay/ledger/openapi.json")["servers"] == [{"url": "/pay/ledger"}]
        assert web.get("/openapi.json")["servers"] == [{"url": "."}]
        assert b'{kind="read",code="ok"} 2\n' in under("GET", "/pay/ledger/metrics").data


@pytest.mark.parametrize("prefix", ["ledger", "//host", "/a b", "/a/../b", "/v1", "/a\n"])
def test_a_prefix_is_a_plain_path(prefix):
    with pytest.raises(ConfigError, match="such as /ledger"):
        check_prefix(prefix)


@pytest.mark.parametrize(
    ("peer", "forwarded", "source"),
    [
        ("192.0.2.1", "192.0.2.2", "192.0.2.1"),
        ("10.0.0.1", "192.0.2.9, 192.0.2.2, 10.0.0.2", "192.0.2.2"),
        ("::ffff:10.0.0.1", "192.0.2.2:4000", "192.0.2.2"),
        ("10.0.0.1", "[2001:db8::7]:4000", "2001:db8::/64"),
        ("10.0.0.1", "192.0.2.9, unknown", "10.0.0.1"),
        ("10.0.0.1", "[]", "10.0.0.1"),
    ],
)
def test_only_a_trusted_proxy_names_the_caller(peer, forwarded, source):
    request = request_of("/", {"X-Forwarded-For": forwarded}, remote=peer)

    assert source_of(request, [check_network("10.0.0.0/24")]) == source


def test_head_gives_the_headers_of_get_and_no_body(web, accounts):
    paths = ["/healthz", "/metrics", "/v1/changes/stream", f"/v1/accounts/{accounts[0]}/camt053", "/v1/units"]
    heads = "".join(f"HEAD {path} HTTP/1.1\r\nHost: localhost\r\n\r\n" for path in paths)

    replies = web.raw(f"{heads[:-2]}Connection: close\r\n\r\n".encode()).split(b"\r\n\r\n")

    assert [reply[:12] for reply in replies] == [b"HTTP/1.1 200"] * len(paths) + [b""]
    assert b"Content-Length: %d\r\n" % len(web("GET", "/v1/units").data) in replies[-2] + b"\r\n"


def test_options_needs_no_cluster_and_allows_no_foreign_page():
    with nowhere() as web:
        for path in ("*", "/", "/healthz", "/v1/cluster"):
            reply = web("OPTIONS", path)

            assert (reply.status, reply.headers["Allow"]) == (200, "GET, HEAD, OPTIONS")
            assert "Access-Control-Allow-Origin" not in reply.headers


def test_absolute_form_if_match_and_a_long_header(web, accounts):
    path = f"/v1/accounts/{accounts[0]}"
    before = web.get(path)

    assert web("PATCH", path, {"frozen": True}, If_Match='"7"').verdict[:2] == (412, "precondition")
    assert web.get(web.url + path) == before
    assert web("GET", path, Cookie="x" * 9000).verdict == (400, "malformed", "not_this_time", "never")


def test_a_leg_is_found_although_its_slash_was_decoded_but_no_id_is_made_so(web, accounts):
    leg = {"debit_account": accounts[0], "credit_account": accounts[1], "amount": "5"}
    web.make("/v1/transactions/slashed", legs=[leg])

    assert web.get("/v1/transfers/slashed/0") == web.get("/v1/transfers/slashed%2F0")
    assert (
        web("POST", "/v1/transfers/slashed/0/reverse", {}, Idempotency_Key="slashed-back")["target_id"] == "slashed/0"
    )
    assert web("PUT", "/v1/transfers/slashed/1", leg).status == 404


def test_a_long_poll_ends_before_a_proxy_gives_up(cluster):
    """The test's client gives up after 60 s too."""
    with in_thread(GatewayOptions(cluster.addresses, limits=Limits(wait_s_max=0.1))) as web:
        assert web.get("/v1/changes?after=end&wait=60") == web.get("/v1/changes?after=end")


def test_by_default_a_long_poll_lasts_as_long_as_its_caller_may_ask(web):
    parameters = web.get("/openapi.json")["paths"]["/v1/changes"]["get"]["parameters"]

    assert [one["schema"]["maximum"] for one in parameters if one["name"] == "wait"] == [Limits().wait_s_max]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_long_poll_breaks_its_silence_and_waits_on(cluster, monkeypatch, is_lost):
    monkeypatch.setattr("raftpay.gateway.api.changes._POLL_SILENCE_S_MAX", 0.0)

    async def fail(*_, **__):
        raise NotCommitted("no leader")

    with in_thread(GatewayOptions(cluster.addresses)) as web:
        end = web.get("/v1/changes?after=end")["next"]
        with urllib.request.urlopen(f"{web.url}/v1/changes?after={end}&wait=60") as reply:
            assert reply.read(1) == b" "
            if is_lost:
                monkeypatch.setattr(RecordClient, "changes_page", fail)
            else:
                web("PUT", "/v1/accounts/late-in-a-poll", {"currency": "EUR"})
            page = json.load(reply)

    if is_lost:
        assert page == {"items": [], "next": end, "is_end": False}
    else:
        assert [item["account"]["id"] for item in page["items"]] == ["late-in-a-poll"]


def test_an_event_source_hears_of_an_outage_by_an_event_and_keeps_its_place(web):
    path, cursor = "/v1/changes/stream", web.get("/v1/changes?after=end")["next"]
    with (
        nowhere(deadline_s=0.05) as down,
        down.stream(path, Accept="text/event-stream", Last_Event_ID=cursor) as events,
    ):
        (event,) = events

        assert (event["id"], event["event"], event["data"]["code"]) == (cursor, "problem", "unavailable")
        assert down("GET", path).status == 503
    assert web("GET", f"{path}?after=nonsense", Accept="text/event-stream").status == 422


@pytest.mark.parametrize("sign", ["1.1\r\nX-Forwarded-For: 192.0.2.1", "1.1\r\nVia: 1.1 tunnel", "1.0"])
def test_a_gateway_without_tokens_refuses_a_proxy_and_serves_a_direct_caller(sign):
    def reply_to(version):
        return web.raw(f"GET / HTTP/{version}\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())

    with nowhere() as web:
        assert re.search(rb"(?s) 403 Forbidden.*directly with HTTP/1.1", reply_to(sign))
        assert b" 200 OK" in reply_to("1.1")
