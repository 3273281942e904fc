"""What the work that runs right now can know of itself: its run, its signal, its attempt, its key."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from runstate._runtime import tracing
from runstate.signals import Signal


@dataclass(frozen=True)
class RunInfo:
    """id: opaque. name: by which processes join it; of a child run a label."""

    id: str
    name: str


@dataclass(frozen=True)
class RunContext:
    """What a function under a verb, or the handler of a queue, runs under.

    signal: set when the run ends or what the work holds is lost; look at it in long work.
    attempt: 1 for the first try, more after tries that failed. key: of the work, for `once` and queues.
    """

    run: RunInfo
    signal: Signal
    attempt: int = 1
    key: str | None = None


class _Frame:
    """A block of `working_in`, and the one around it, which counts again where this one was entered but not left."""

    def __init__(self, context: RunContext, around: _Frame | None) -> None:
        self.context = context
        self.parent = around
        self.exited_elsewhere = False


_innermost: ContextVar[_Frame | None] = ContextVar("runstate", default=None)


def _current_frame() -> _Frame | None:
    work = _innermost.get()
    while work is not None and work.exited_elsewhere:
        work = work.parent
    return work


def context() -> RunContext | None:
    """Of the work that calls this; None outside of any."""
    work = _current_frame()
    return None if work is None else work.context


@contextmanager
def use_context(context: RunContext) -> Iterator[None]:
    """The block is work under that context."""
    around = _current_frame()
    if around is not None and context is around.context:
        yield
        return
    work = _Frame(context, around)
    token = _innermost.set(work)
    try:
        with tracing.work_span(context.key or "", context.run.id, context.attempt):
            yield
    finally:
        try:
            _innermost.reset(token)
        except ValueError:  # in another context, such as of the task that closes a dropped generator
            work.exited_elsewhere = True
