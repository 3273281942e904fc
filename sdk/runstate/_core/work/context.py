"""Decorated functions and queue handlers call `context()` to get their run, attempt, key and cancellation signal."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field

from runstate._core.runtime import tracing
from runstate._core.runtime.signals import Signal
from runstate._core.work.call_tracking import call_variable
from runstate._core.work.verdicts import classify


@dataclass(frozen=True)
class RunInfo:
    """The identity of a run.

    Attributes:
        id: The run's ID.
        name: The name by which processes join the run. For a child run, only a label.
        key: The `key` of a child run, or `None`.
        tags: The run's tags, including those that it inherits.
    """

    id: str
    name: str
    key: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class RunContext:
    """The context of a decorated function or a queue handler.

    Attributes:
        run: The run that the work belongs to.
        signal: Set when the run ends or the work loses its lease, as a cancelled job does. Check it regularly in
            long-running code.
        attempt: The attempt number, starting at 1.
        key: The deduplication key under `once` or in a queue handler, the idempotency key in a step that either
            calls, and otherwise `None`.
        job_id: The ID of the job that is being handled, for `Queue.job`. `None` outside a queue handler. A durable
            job keeps it when it is retried.
    """

    _identified_by = ()

    run: RunInfo
    signal: Signal
    attempt: int = 1
    key: str | None = None
    job_id: str | None = None


class _Frame:
    """One `use_context` block, linked to the enclosing one.

    A block that exits in another `contextvars` context cannot reset the variable. It sets `exited_elsewhere` instead,
    and lookups skip it.
    """

    def __init__(self, context: RunContext, parent: _Frame | None) -> None:
        self.context = context
        self.parent = parent
        self.exited_elsewhere = False


_innermost: ContextVar[_Frame | None] = call_variable("runstate", None)


def _current_frame() -> _Frame | None:
    work = _innermost.get()
    while work is not None and work.exited_elsewhere:
        work = work.parent
    return work


def context() -> RunContext | None:
    """Return the context of the current decorated function, `with` block or queue handler, or `None` outside one."""
    work = _current_frame()
    return None if work is None else work.context


@contextmanager
def use_context(context: RunContext, span_name: str | None = "") -> Iterator[None]:
    """Make `context` the current context for a block.

    If it has a key, the block is traced as a span, by default named after that key. With a name of None, it is not.
    """
    parent = _current_frame()
    if parent is not None and context is parent.context:
        yield
        return
    work = _Frame(context, parent)
    token = _innermost.set(work)
    try:
        with _span(context, span_name):
            yield
    finally:
        try:
            _innermost.reset(token)
        except ValueError:  # exited in another context, such as the task that closes a dropped generator
            work.exited_elsewhere = True


def _span(context: RunContext, name: str | None) -> tracing.Span:
    if name is None or not context.key:
        return nullcontext()
    return tracing.work_span(
        name or context.key.partition(":")[0],
        context.key,
        context.run.id,
        context.attempt,
        lambda error: classify(error).is_failure,
    )
