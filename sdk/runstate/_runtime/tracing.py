"""Create OpenTelemetry spans for cluster calls and for the work that the SDK runs.

OpenTelemetry is never imported here. Spans are created only if the program has loaded `opentelemetry.trace`; otherwise
the cost is one dictionary lookup. Calls made outside any span of the program, such as lease renewals, get no span.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

_NO_SPAN: AbstractContextManager[Any] = nullcontext()


def call_span(method: str, path: str) -> AbstractContextManager[Any]:
    """Return a span for one call and its retries. `path` is relative to the space."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not trace.get_current_span().get_span_context().is_valid:
        return _NO_SPAN
    kind = path.split("/", 2)[1]
    return _span(trace, f"{method} /{kind}", {"url.path": path}, trace.SpanKind.CLIENT)


def work_span(key: str, run_id: str, attempt: int, name: str = "") -> AbstractContextManager[Any]:
    """Return a span for a `once` function, a handler or a step. Its name defaults to `key` up to the colon."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not key:
        return _NO_SPAN
    attributes = {"runstate.key": key, "runstate.run": run_id, "runstate.attempt": attempt}
    return _span(trace, name or key.partition(":")[0], attributes, trace.SpanKind.INTERNAL)


def _span(trace: Any, name: str, attributes: Mapping[str, Any], kind: Any) -> AbstractContextManager[Any]:
    span: AbstractContextManager[Any] = trace.get_tracer("runstate").start_as_current_span(
        name, attributes=attributes, kind=kind
    )
    return span
