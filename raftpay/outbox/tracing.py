"""Links the sending of a request to the span that added it, which may have ended long ago in another process."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import batched
from typing import Final

# Only a program with a tracer provider has OpenTelemetry.
lazy from opentelemetry import trace
lazy from opentelemetry.trace.propagation import tracecontext

from raftpay.client.tracing import in_span, provider

# By default the SDK drops the links of a span beyond this number, and a batch may have more entries.
_LINKS_MAX: Final = 128
# OpenTelemetry's conventions for a consumer of messages.
_ATTRIBUTES: Final = {
    "messaging.system": "raftpay",
    "messaging.destination.name": "raftpay_outbox",
    "messaging.operation.name": "process",
    "messaging.operation.type": "process",
}


def current_traceparent() -> str | None:
    """Return the current span as a W3C `traceparent`, or None if there is none."""
    if provider() is None:
        return None
    headers: dict[str, str] = {}
    tracecontext.TraceContextTextMapPropagator().inject(headers)
    return headers.get("traceparent")


@contextmanager
def linked_to(traceparents: Sequence[str | None]) -> Iterator[Callable[[str], None]]:
    """Run the block in a span that links to these, and give a function that marks it with the type of an error.

    With too many links for one span, several are nested.
    """
    spans: list[trace.Span] = []

    def mark_failed(error_type: str) -> None:
        for span in spans:
            span.set_attribute("error.type", error_type)
            span.set_status(trace.StatusCode.ERROR)

    if provider() is None:
        yield mark_failed
        return
    extract = tracecontext.TraceContextTextMapPropagator().extract
    adders = [trace.get_current_span(extract({"traceparent": text})) for text in dict.fromkeys(traceparents) if text]
    links = [trace.Link(context) for span in adders if (context := span.get_span_context()).is_valid]
    attributes = _ATTRIBUTES | {"messaging.batch.message_count": len(traceparents)}
    with ExitStack() as stack:
        for part in batched(links, _LINKS_MAX, strict=False):
            scope = in_span("process raftpay_outbox", kind=trace.SpanKind.CONSUMER, links=part, attributes=attributes)
            spans.append(stack.enter_context(scope))
        yield mark_failed


@contextmanager
def untraced() -> Iterator[None]:
    """Run the block below a span that is not sampled, so that a worker's polls do not flood the traces."""
    if provider() is None:
        yield
        return
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(trace_id=1, span_id=1, is_remote=False))):
        yield
