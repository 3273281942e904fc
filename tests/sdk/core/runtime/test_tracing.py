"""OpenTelemetry spans for calls and work."""

import asyncio
import threading
from collections.abc import Iterator

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import runstate
from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS, HANG_SECONDS, eventually
from runstate import LeaseLostError, NonRetryableError, RetryLater, TaskFailedError
from runstate._core.runtime import tracing
from runstate.testing import Server, server
from tests.sdk.support.workers import serving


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


def attempts(exporter):
    return [span for span in exporter.get_finished_spans() if span.kind is trace.SpanKind.CONSUMER]


def test_trace_follows_a_job_through_a_wait_a_failure_and_a_retry(memory_server, exporter):
    exporter.clear()
    client, raised = memory_server.client(run="traced"), [RetryLater(0), NonRetryableError("bad deploy")]
    steps = client.queue("steps", len)

    @client.once
    async def approve():
        if raised:
            raise raised.pop(0)

    @client.queue("requests")
    async def request(topics):
        await approve()
        return await steps.agather(topics, name="steps")

    with trace.get_tracer("web").start_as_current_span("PUT /requests") as web:
        job = request.send(["tides", "winds"])
    with trace.get_tracer("web").start_as_current_span("the same request again"):
        assert request.send(["tides", "winds"]).id == job.id
    with serving(client):
        with pytest.raises(TaskFailedError):
            job.result(BEFORE_EXPIRY_SECONDS)
        assert job.retry().result(BEFORE_EXPIRY_SECONDS) == [5, 5]

    spans = {span.context.span_id: span for span in exporter.get_finished_spans()}
    seen = sorted((span.name, spans[span.parent.span_id].name) for span in attempts(exporter))
    assert seen == [("process requests", "send requests")] * 3 + [("process steps", "send steps")] * 2
    for span in attempts(exporter):
        assert span.context.trace_id == web.get_span_context().trace_id
        assert [link.context.span_id for link in span.links] == [span.parent.span_id]
    first = attempts(exporter)[0]
    assert spans[first.parent.span_id].kind is trace.SpanKind.PRODUCER
    assert first.attributes["messaging.message.id"] == spans[first.parent.span_id].attributes["messaging.message.id"]
    assert (first.attributes["messaging.destination.name"], first.attributes["runstate.attempt"]) == ("requests", 1)
    failed = [span.attributes["error.type"] for span in spans.values() if not span.status.is_ok]
    assert failed == ["NonRetryableError", "OnceFailedError"]  # the `once` function and its attempt


def test_durable_wait_is_no_error_but_a_timeout_is(memory_server, exporter):
    exporter.clear()
    client = memory_server.client(run="waits")

    @client.queue("waits", durable=True, timeout="10m", attempts=1)
    async def waits(_):
        return await runstate.areceive("approval")

    @client.queue("hangs", timeout="50ms", attempts=1)
    async def hangs(_):
        await asyncio.Event().wait()

    with serving(client):
        job = waits.send(1)
        eventually(lambda: attempts(exporter), what="the wait")
        job.send("approval", "yes")
        assert job.result(BEFORE_EXPIRY_SECONDS) == "yes"
        with pytest.raises(TaskFailedError):
            hangs.send(1).result(BEFORE_EXPIRY_SECONDS)
    outcomes = sorted((span.name, span.status.is_ok) for span in attempts(exporter))
    assert outcomes == [("process hangs", False), ("process waits", True), ("process waits", True)]


def test_job_without_a_context_starts_its_own_trace(exporter):
    exporter.clear()
    with server() as memory:
        client = memory.client()
        count = client.queue("count", len)
        job = count.send("tides")  # outside any span

        async def serve_one():
            worker = asyncio.create_task(client.aserve())
            await job.aresult()
            worker.cancel()
            await asyncio.wait([worker])

        with trace.get_tracer("program").start_as_current_span("main"):
            asyncio.run(serve_one())
    assert [span.parent for span in attempts(exporter)] == [None]


def test_handler_without_a_span_passes_on_the_context_of_its_job():
    job = {"taskId": "tsk_1", "traceparent": f"00-{'a' * 32}-{'b' * 16}-01", "tracestate": "vendor=1"}
    assert tracing.context_fields(job) == {"traceparent": job["traceparent"], "tracestate": "vendor=1"}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("end", ["cancel", "deploy"])
def test_cancellation_and_deploy_are_no_errors(memory_server, exporter, is_async, end):
    exporter.clear()
    client, started, stopped = memory_server.client(run=f"{end}-{is_async}"), threading.Event(), threading.Event()
    work = runstate.step(lambda: started.set() or stopped.wait(HANG_SECONDS), name="work")

    def handler(_):
        work()
        runstate.step(print)("the next step")

    async def async_handler(input):
        await asyncio.to_thread(handler, input)

    job = client.queue("ends", async_handler if is_async else handler, durable=True).send(1)
    with serving(client) as stop:
        assert started.wait(HANG_SECONDS)
        job.cancel() if end == "cancel" else stop.set()
        stopped.set()
        eventually(lambda: attempts(exporter), within_seconds=BEFORE_EXPIRY_SECONDS, what="the attempt's end")
    assert job.status().state != "succeeded"
    assert [span.status.is_ok for span in attempts(exporter)] == [True]


def test_stopped_request_is_no_error_in_a_handler_that_waits(memory_server, exporter):
    exporter.clear()
    client, sent = memory_server.client(run="stopped"), threading.Event()
    request, unserved = client.child(key="request"), client.queue("unserved")

    @client.queue("stopped")
    def waits(input):
        job = unserved.send(input)
        sent.set()
        return job.result()

    with runstate.use(request):
        waits.send(1)
    with serving(client):
        assert sent.wait(HANG_SECONDS)
        request.stop()
        eventually(lambda: attempts(exporter), within_seconds=BEFORE_EXPIRY_SECONDS, what="the attempt's end")
    assert [span.status.is_ok for span in attempts(exporter)] == [True]
