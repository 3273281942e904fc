"""Track whether the user's function started, and how it ended, through a stack of decorators.

With `@once` around `@budget`, a rejected reservation reaches `once` as an exception from the function it wraps. `once`
must not count it as an attempt. So a decorator marks the exceptions of its preparation, and the mark is removed when an
exception leaves the user's function. An unmarked exception counts as started, the safe side for money and attempts.

A budget needs more than the exception: an inner `once` may return a stored result without calling the function, or
raise although the function returned. So each decorator has a `Progress`, and `calling` updates all those in the stack.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any, TypeVar

from runstate.errors import LeaseLostError, StoppedError
from runstate.signals import Signal

T = TypeVar("T")

_NOT_STARTED = "_runstate_not_started"
_WRAPPER = "_runstate_wrapper"

_stack: ContextVar[tuple[Progress, ...]] = ContextVar("runstate_stack", default=())


class _Phase(AbstractContextManager[None]):
    """Marks or unmarks the exception that leaves a block."""

    def __init__(self, *, started: bool) -> None:
        self._started = started

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        if self._started:
            vars(error).pop(_NOT_STARTED, None)
        else:
            vars(error)[_NOT_STARTED] = True


PREPARING = _Phase(started=False)
RUNNING = _Phase(started=True)


class Progress:
    """What the user's function has done during one call of one decorator.

    Attributes:
        outer: The progress of the outer decorators that wrap the same function.
        result: The function's return value in a tuple, or an empty tuple.
        interrupted: The function was cancelled, or raised because its lease or its run had ended.
    """

    def __init__(self) -> None:
        self.outer = _stack.get()
        self.result: tuple[Any, ...] = ()
        self.started = self.interrupted = False
        self.signal: Signal | None = None
        self._waiting = True
        for outer in self.outer:
            outer._waiting = True

    @property
    def ran(self) -> bool:
        """Whether the function may have run. True as well if a decorator moved the call out of this context."""
        return self.started or not self._waiting

    @contextmanager
    def watching(self, signal: Signal) -> Iterator[None]:
        """Follow the call made in the block. `signal` is set when the decorator's lease or run ends."""
        self.signal = signal
        for each in (*self.outer, self):
            each._waiting = False
        try:
            with setting(_stack, (*self.outer, self)):
                yield
        except BaseException as error:
            if self.started:  # a retrying decorator called the function before this rejection
                vars(error).pop(_NOT_STARTED, None)
            raise


@contextmanager
def setting(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable for a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        with suppress(ValueError):  # a dropped coroutine is closed in another context
            variable.reset(token)


def mark_wrapper(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Mark an SDK wrapper and return it. `functools.wraps` copies the mark to other decorators in the stack."""
    setattr(wrapper, _WRAPPER, True)
    return wrapper


@contextmanager
def calling(function: Callable[..., Any]) -> Iterator[Callable[[Any], Any]]:
    """Surround the call of a wrapped function, which is either the user's own or another SDK wrapper.

    Yields a function that records the result and returns it.
    """
    if getattr(function, _WRAPPER, None) is True:
        yield lambda value: value
        return
    stack = _stack.get()

    def returned(value: Any) -> Any:
        for progress in stack:
            progress.result = (value,)
        return value

    for progress in stack:
        progress.started = True
    try:
        with setting(_stack, ()), RUNNING:
            yield returned
    except BaseException as error:
        if interrupts(error) or any(each.signal is not None and each.signal.is_set() for each in stack):
            for progress in stack:
                progress.interrupted = True
        raise


def interrupts(error: BaseException) -> bool:
    """Return whether the exception ends work from outside, as opposed to a failure of the work."""
    return isinstance(error, (LeaseLostError, StoppedError)) or not isinstance(error, Exception)


def never_started(error: BaseException) -> bool:
    """Return whether the exception was raised before the user's function started."""
    return _NOT_STARTED in vars(error)
