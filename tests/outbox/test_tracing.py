"""The span in which a worker sends a request links to the span that added it."""

import pytest

from raftpay import Transfer
from tests.harness.spans import break_tracing, span_of_application
from tests.outbox.setups import only


def add_in_a_span(app, id_):
    with span_of_application("checkout"):
        app.add(Transfer(id_, "bank", "shop", 1))


def test_a_payment_is_made_within_a_span_that_links_to_the_one_that_added_it(app, spans):
    add_in_a_span(app, "a")
    app.add(Transfer("without-a-span", "bank", "shop", 1))

    assert app.work() == ["a done", "without-a-span done"]

    (checkout,), (sending,), (call,) = map(spans, ("checkout", "process raftpay_outbox", "create_transfers"))
    assert [link.context.span_id for link in sending.links] == [checkout.context.span_id]
    assert call.parent == sending.context
    assert (sending.attributes["messaging.batch.message_count"], sending.status.is_ok) == (2, True)


def test_a_failed_handler_marks_the_span(app, spans):
    add_in_a_span(app, "a")
    app.broken.add("a")

    app.work()

    (sending,) = spans("process raftpay_outbox")
    assert (sending.attributes["error.type"], sending.status.is_ok) == ("RuntimeError", False)


def test_an_idle_worker_makes_no_span(app, spans):
    app.subscribe("hold.expired")

    app.work()

    assert spans("changes") + spans("lineage") == []
    app(app.client.changes_page())
    assert len(spans("changes")) == 1


@only("blocking")
def test_no_link_of_a_large_batch_is_dropped(app, spans):
    for number in range(130):
        add_in_a_span(app, f"t{number}")

    app.work()

    linked = {link.context.span_id for span in spans("process raftpay_outbox") for link in span.links}
    assert linked == {span.context.span_id for span in spans("checkout")}


@only("blocking")
@pytest.mark.parametrize("hook", ["on_start", "on_end"])
def test_a_provider_that_raises_stops_no_payment(app, spans, monkeypatch, hook):
    add_in_a_span(app, "a")
    break_tracing(monkeypatch, hook)

    assert app.work() == ["a done"]
