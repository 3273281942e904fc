"""OpenTelemetry spans for calls and work."""

import asyncio
from collections.abc import Iterator

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from runstate import LeaseLostError
from runstate.testing import Server


@pytest.fixture(scope="module")
def exporter() -> Iterator[InMemorySpanExporter]:
    """Trace only this file's tests. A global tracer provider cannot be removed, and would affect later files."""
    kept, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(kept))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trace, "get_tracer", provider.get_tracer)
        yield kept


def children(exporter: InMemorySpanExporter, parent: ReadableSpan) -> list[ReadableSpan]:
    """Return the child spans in the order in which they ended."""
    assert parent.context is not None
    id_ = parent.context.span_id
    return [span for span in exporter.get_finished_spans() if span.parent is not None and span.parent.span_id == id_]


@pytest.mark.parametrize("colour", ["blocking", "asynchronous"])
def test_work_and_requests_are_child_spans_of_the_caller(
    memory_server: Server, exporter: InMemorySpanExporter, colour: str
) -> None:
    exporter.clear()
    client = memory_server.client(run=colour)
    tracer = trace.get_tracer("program")

    def look() -> int:
        with tracer.start_as_current_span("inside"):
            return len(client.events.list()["events"])

    async def look_async() -> int:
        return look()

    with tracer.start_as_current_span("program"):
        if colour == "blocking":
            client.once(look, name="look")()
        else:
            asyncio.run(client.once(look_async, name="look")())
    program = exporter.get_finished_spans()[-1]
    names = [span.name for span in children(exporter, program)]
    assert names == ["PUT /runs", "POST /once", "look", "POST /once"]
    work = children(exporter, program)[2]
    assert work.attributes is not None
    assert (work.attributes["runstate.run"], work.attributes["runstate.attempt"]) == (client.run_id(), 1)
    (inside,) = children(exporter, work)
    assert [span.name for span in children(exporter, inside)] == ["GET /events"]


def test_background_renewals_create_no_spans(memory_server: Server, exporter: InMemorySpanExporter) -> None:
    exporter.clear()
    run = memory_server.client().scopes.create()
    with trace.get_tracer("program").start_as_current_span("program"):
        lease = run.claim("k").acquire(lease_seconds=600)
    memory_server.advance(300)  # this triggers a renewal
    lease.raise_if_lost()
    memory_server.advance(601)
    with pytest.raises(LeaseLostError):
        lease.raise_if_lost()
    assert [span.name for span in exporter.get_finished_spans()] == ["POST /claims", "program"]
