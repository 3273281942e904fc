"""Create OpenTelemetry spans for cluster calls, for jobs and for the other work that the SDK runs.

Spans are created only if the program has loaded `opentelemetry.trace`; otherwise the cost is one dictionary lookup.
Calls made outside any span of the program, such as lease renewals, get no span. Those of jobs follow OpenTelemetry's
messaging conventions, and a job carries the W3C trace context of its producer's span.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

CONTEXT_FIELDS = ("traceparent", "tracestate")
TRACESTATE_CHARACTERS = 512  # the cluster's limit
JOB_ID = "messaging.message.id"
REPLAYED = "runstate.replayed"

Span = AbstractContextManager[Any]  # yields the span, or None

_NO_SPAN: Span = nullcontext()


def call_span(method: str, path: str) -> Span:
    """Return a span for one call and its retries. `path` is relative to the space."""
    if (trace := _active()) is None:
        return _NO_SPAN
    kind = path.split("/", 2)[1]
    return _span(trace, f"{method} /{kind}", {"url.path": path}, kind=trace.SpanKind.CLIENT)


def work_span(name: str, key: str, run_id: str, attempt: int, is_failure: Callable[[Exception], bool]) -> Span:
    """Return a span for a `once` function or a step."""
    if (trace := sys.modules.get("opentelemetry.trace")) is None:
        return _NO_SPAN
    return _span(trace, name, _work(key, run_id, attempt), is_failure)


def send_span(queue_name: str, count: int | None = None) -> Span:
    """Return a span for sending one job, or a batch of `count`."""
    if (trace := _active()) is None:
        return _NO_SPAN
    attributes = _messaging("send", queue_name) | ({} if count is None else {"messaging.batch.message_count": count})
    return _span(trace, f"send {queue_name}", attributes, kind=trace.SpanKind.PRODUCER)


def process_span(queue_name: str, job: Mapping[str, Any], run_id: str) -> Span:
    """Return a span for an attempt at an admitted job. It shows a failure only after `record_failure`."""
    if (trace := sys.modules.get("opentelemetry.trace")) is None:
        return _NO_SPAN
    parent = _propagator().extract({field: job[field] for field in CONTEXT_FIELDS if field in job})
    producer = trace.get_current_span(parent).get_span_context()
    return _span(
        trace,
        f"process {queue_name}",
        _messaging("process", queue_name) | _work(job["taskKey"], run_id, job["attempt"]) | {JOB_ID: job["taskId"]},
        lambda _: False,
        kind=trace.SpanKind.CONSUMER,
        context=trace.set_span_in_context(trace.NonRecordingSpan(producer)),
        links=[trace.Link(producer)] if producer.is_valid else [],
    )


def context_fields(handled: Mapping[str, Any]) -> dict[str, str]:
    """Return the current trace context as fields of a job. A handler without one passes on that of its own job."""
    if _active() is None:
        return {field: handled[field] for field in CONTEXT_FIELDS if field in handled}
    fields: dict[str, str] = {}
    _propagator().inject(fields)
    return {field: value for field, value in fields.items() if len(value) <= TRACESTATE_CHARACTERS}


def record_failure(span: Any, error: Exception) -> None:
    """Mark a span as failed, unless it is None."""
    if span is not None and span.is_recording():
        span.set_attribute("error.type", type(error).__qualname__)
        failed = sys.modules["opentelemetry.trace"].StatusCode.ERROR
        span.set_status(failed)
        with suppress(Exception):  # from a faulty `__str__`
            span.record_exception(error)
            span.set_status(failed, f"{type(error).__name__}: {error}")


def note_model_call(*, is_replayed: bool) -> None:
    """Mark the program's current span if a durable job replays its call. A paid call in that span reverses the mark."""
    if (trace := _active()) is None:
        return
    span = trace.get_current_span()
    attributes = getattr(span, "attributes", None) or {}
    is_own = "runstate.attempt" in attributes
    if not is_own and (is_replayed or REPLAYED in attributes):
        span.set_attribute(REPLAYED, is_replayed)


def _active() -> Any:
    """Return `opentelemetry.trace` if the caller is inside a span, and otherwise None."""
    trace = sys.modules.get("opentelemetry.trace")
    return trace if trace is not None and trace.get_current_span().get_span_context().is_valid else None


def _propagator() -> Any:
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()


def _work(key: str, run_id: str, attempt: int) -> dict[str, Any]:
    return {"runstate.key": key, "runstate.run": run_id, "runstate.attempt": attempt}


def _messaging(operation: str, queue_name: str) -> dict[str, Any]:
    return {
        "messaging.system": "runstate",
        "messaging.operation.type": operation,
        "messaging.operation.name": operation,
        "messaging.destination.name": queue_name,
    }


@contextmanager
def _span(
    trace: Any,
    name: str,
    attributes: Mapping[str, Any],
    is_failure: Callable[[Exception], bool] = lambda _: True,
    **options: Any,
) -> Iterator[Any]:
    with trace.get_tracer("runstate").start_as_current_span(
        name, attributes=attributes, record_exception=False, set_status_on_exception=False, **options
    ) as span:
        try:
            yield span
        except Exception as error:
            if is_failure(error):
                record_failure(span, error)
            raise
