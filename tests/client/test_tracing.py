"""Each call of a client is a span that explains its delays, and that shows none of its arguments."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor

from raftpay import (
    Account,
    AccountFlag,
    AccountQuery,
    AsyncClient,
    Client,
    NotCommitted,
    OutcomeUnknown,
    Rejected,
    Transfer,
)
from raftpay.client.blocking import runner
from raftpay.local.cluster import LocalCluster
from raftpay.testing import AsyncInMemoryClient, InMemoryClient
from tests.client.background import background, transfer
from tests.client.peer import answer_with, hang_up_before, node_and_client, peers, refuse, stay_silent
from tests.client.samples import FIRST
from tests.harness.spans import break_tracing, span_of_application
from tests.harness.waiting import wait_until

SECRETS = {"reference": "secret-reference", "metadata": {"secret-key": "secret-value"}}
ACCOUNTS = [
    Account("secret-ann", "EUR", flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS),
    Account("secret-shop", "EUR"),
]
# Each call, with the name and the status code of its span.
CALLS = [
    (lambda client: client.create_accounts(ACCOUNTS), "create_accounts", "created"),
    (
        lambda client: client.create(Transfer("secret-1", "secret-ann", "secret-shop", 987654321, **SECRETS)),
        "create_transfers",
        "exceeds_credits",
    ),
    (lambda client: client.lookup_accounts(["secret-ann"]), "lookup_accounts", "ok"),
    (lambda client: client.lookup_accounts([]), "lookup_accounts", "ok"),
    (lambda client: client.account_transfers(AccountQuery("secret-ann")), "account_transfers", "ok"),
    (lambda client: client.changes_page(), "changes", "ok"),
    (lambda client: client.changes_page(wait_s=1), "changes", "ok"),
    (lambda client: client.operate("freeze", "secret-ann"), "operate", "ok"),
    (lambda client: client.operate("freeze", "secret-nobody"), "operate", "refused"),
]


def node_of(span):
    return f"{span.attributes['server.address']}:{span.attributes['server.port']}"


def check_calls(spans):
    *calls, request = spans()
    assert [(span.name, span.attributes["db.response.status_code"]) for span in calls] == [call[1:] for call in CALLS]
    assert calls[0].attributes["db.operation.batch.size"] == 2
    for span in calls:
        assert (span.kind, span.status.is_unset, span.parent) == (trace.SpanKind.CLIENT, True, request.context)
        assert span.attributes["db.system.name"] == "raftpay"
        assert (span.attributes["db.operation.name"], span.attributes["raftpay.attempts"]) == (span.name, 1)
        assert "secret" not in span.to_json()
        assert "987654321" not in str(dict(span.attributes))


def test_each_blocking_call_is_a_span(spans):
    with InMemoryClient() as client, span_of_application("request"):
        for call, *_ in CALLS:
            call(client)

    check_calls(spans)


async def test_each_async_call_is_a_span(spans):
    async with AsyncInMemoryClient() as client:
        with span_of_application("request"):
            for call, *_ in CALLS:
                await call(client)

    check_calls(spans)


@pytest.mark.unhurried
async def test_calls_that_share_a_request_each_get_its_retries_and_its_last_node(spans):
    async with peers(2) as (old, new), AsyncClient([old.address]) as client:
        old.epoch = new.epoch = FIRST
        old.script += [hang_up_before, refuse("not_leader", leader=new.address)]
        await asyncio.gather(client.create_transfer(transfer("a")), client.create_transfer(transfer("b")))

    assert (new.batches(), len(spans())) == ([["a", "b"]], 2)
    for span in spans():
        lost, redirected = (event.attributes["raftpay.reason"] for event in span.events)
        assert (lost.startswith(old.address), redirected) == (True, f"{old.address}: not_leader: as scripted")
        assert (node_of(span), span.attributes["raftpay.attempts"]) == (new.address, 3)


@pytest.mark.unhurried
async def test_calls_that_are_sent_apart_after_a_rejection_each_show_that_retry(spans):
    async with node_and_client() as (node, client):
        node.script.append(refuse("invalid"))
        await asyncio.gather(client.create_transfer(transfer("a")), client.create_transfer(transfer("b")))

    assert (node.batches(), len(spans())) == ([["a", "b"], ["a"], ["b"]], 2)
    for span in spans():
        (retry,) = span.events
        assert (retry.name, retry.attributes["raftpay.pause_s"]) == ("raftpay.retry", 0)
        assert "rejected a request that was shared" in retry.attributes["raftpay.reason"]
        assert span.attributes["raftpay.attempts"] == 2


@pytest.mark.unhurried
async def test_a_failed_call_has_the_type_of_its_error_but_not_the_message(spans):
    async with node_and_client() as (node, client):
        node.script.append(refuse("invalid", message="found the reference 'secret'"))
        with pytest.raises(Rejected, match="secret"):
            await client.create_transfer(transfer("t"))

    (span,) = spans()
    assert (span.status.is_ok, span.attributes["error.type"]) == (False, "Rejected")
    assert "secret" not in span.to_json()


@pytest.mark.unhurried
async def test_a_call_that_was_never_sent_shows_its_wait_and_the_silent_node(spans):
    async with node_and_client() as (node, client):
        node.script += [stay_silent, stay_silent]
        ahead = []
        for number in (1, 2):
            ahead.append(asyncio.create_task(client.create_transfer(transfer(f"t{number}"))))
            await node.wait_for_requests(number)
        with pytest.raises(NotCommitted):
            await client.create_transfer(transfer("queued"), deadline_s=0.5)
    await asyncio.gather(*ahead, return_exceptions=True)

    span = spans()[0]
    assert (span.attributes["raftpay.attempts"], "server.address" in span.attributes) == (0, False)
    assert span.attributes["raftpay.queued_s"] >= 0.499
    assert [(event.name, event.attributes["raftpay.node"]) for event in span.events] == [
        ("raftpay.node_silent", node.address)
    ]


@pytest.mark.parametrize("attempts", [1, 2])
@pytest.mark.parametrize("name", ["create_transfers", "lookup_accounts"])
def test_a_direct_call_is_one_span_also_if_the_event_loop_takes_over(lent, spans, name, attempts):
    peer, client = lent
    peer.node.script += [hang_up_before] * (attempts - 1)

    if name == "create_transfers":
        assert client.create_transfer(transfer("t"))
    else:
        peer.node.script.append(answer_with([None]))
        assert client.lookup_accounts(["a"]) == [None]

    (span,) = spans()
    assert (span.name, node_of(span), span.attributes["raftpay.attempts"]) == (name, peer.node.address, attempts)


def test_a_span_processor_runs_in_the_callers_thread_and_cannot_fail_a_payment(spans):
    threads = []

    class Broken(SpanProcessor):
        def on_start(self, span, parent_context=None):
            threads.append(threading.current_thread())
            raise RuntimeError

    trace.get_tracer_provider().add_span_processor(Broken())
    with background() as peer, Client([peer.node.address]) as client:
        assert client.create_transfer(transfer("t"))

    assert threads == [threading.current_thread()]


@pytest.mark.parametrize("hook", ["on_start", "on_end"])
def test_a_provider_that_raises_fails_no_call(monkeypatch, hook):
    break_tracing(monkeypatch, hook)

    with InMemoryClient() as client:
        assert client.create_account(ACCOUNTS[0])


def test_a_call_works_with_a_version_of_opentelemetry_that_keeps_its_provider_elsewhere(monkeypatch):
    monkeypatch.delattr(trace, "_TRACER_PROVIDER")

    with InMemoryClient() as client:
        assert client.create_account(ACCOUNTS[0])


def test_an_interrupted_call_gets_its_span(spans, monkeypatch):
    def interrupt(*_):
        wait_until(lambda: peer.node.batches())
        raise KeyboardInterrupt

    with background() as peer, Client([peer.node.address]) as client, monkeypatch.context() as patch:
        peer.node.script.append(stay_silent)
        patch.setattr(runner._CrossThreadCall, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            client.create_transfer(transfer("t"))

    assert [span.attributes["error.type"] for span in spans()] == ["KeyboardInterrupt"]


def test_a_client_imports_no_opentelemetry_and_finds_a_provider_that_is_set_later(processes):
    program = """
import sys
from raftpay.testing import InMemoryClient
with InMemoryClient() as client:
    client.lookup_accounts(["a"])
    assert "opentelemetry" not in sys.modules
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider, export
    client.lookup_accounts(["a"])
    trace.set_tracer_provider(provider := TracerProvider())
    provider.add_span_processor(export.SimpleSpanProcessor(export.ConsoleSpanExporter(formatter=lambda s: s.name)))
    client.lookup_transfers(["a"])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "lookup_transfers"


@pytest.mark.long
def test_the_spans_of_stalled_payments_name_both_stalled_followers(processes, tmp_path, spans):
    def pay(number):
        with pytest.raises((OutcomeUnknown, NotCommitted)):
            client.create_transfer(Transfer(f"t{number}", "ann", "shop", 1), deadline_s=4)

    with LocalCluster(tmp_path, nodes=3) as cluster, Client(cluster.addresses) as client:
        leader = cluster.wait_ready()
        client.create_accounts([Account("ann", "EUR"), Account("shop", "EUR")]).raise_for_refusal()
        followers = [name for name in cluster.names if name != leader]
        for name in followers:
            cluster.pause(name)
        with ThreadPoolExecutor(4) as callers:
            list(callers.map(pay, range(4)))
        cluster.kill_all()

    assert len(spans("create_transfers")) == 4
    for span in spans("create_transfers"):
        causes = " ".join(str(value) for event in span.events for value in event.attributes.values())
        assert all(cluster.address(name) in causes for name in followers), causes
