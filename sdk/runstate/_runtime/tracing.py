"""Spans for a program that traces itself with OpenTelemetry: of each call to the cluster, and of each piece of work.

Such a program has loaded `opentelemetry.trace` by itself, so nothing is imported here, and others pay one look into a
dictionary. Calls that belong to no span of the program, such as renewals, get none.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

_NO_SPAN: AbstractContextManager[Any] = nullcontext()


def call_span(method: str, path: str) -> AbstractContextManager[Any]:
    """The block is one call, with all its repeats. path: below the space."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not trace.get_current_span().get_span_context().is_valid:
        return _NO_SPAN
    kind = path.split("/", 2)[1]
    return _span(trace, f"{method} /{kind}", {"url.path": path}, trace.SpanKind.CLIENT)


def work_span(key: str, run_id: str, attempt: int) -> AbstractContextManager[Any]:
    """The block is a function that runs once, or the handler of a queue. key: its name is before a colon."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or not key:
        return _NO_SPAN
    facts = {"runstate.key": key, "runstate.run": run_id, "runstate.attempt": attempt}
    return _span(trace, key.partition(":")[0], facts, trace.SpanKind.INTERNAL)


def _span(trace: Any, name: str, facts: Mapping[str, Any], kind: Any) -> AbstractContextManager[Any]:
    span: AbstractContextManager[Any] = trace.get_tracer("runstate").start_as_current_span(
        name, attributes=facts, kind=kind
    )
    return span
