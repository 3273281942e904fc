"""Track whether the user's function started, and how it ended, through a stack of decorators.

With `@once` around `@budget`, a rejected reservation reaches `once` as an exception from the function it wraps. `once`
must not count it as an attempt. So a decorator marks the exceptions of its preparation, and the mark is removed when an
exception leaves the user's function. An unmarked exception counts as started, the safe side for money and attempts.

A budget needs more than the exception: an inner `once` may return a stored result without calling the function, or
raise although the function returned. So each decorator has a `CallTracker`, and `calling` updates the whole stack.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from runstate._core.runtime import clock
from runstate._core.runtime.signals import Signal
from runstate.errors import LeaseLostError, StoppedError

_NOT_STARTED = "_runstate_not_started"
_WRAPPER = "_runstate_wrapper"

_variables: list[ContextVar[Any]] = []


def call_variable(name: str, default: Any) -> ContextVar[Any]:
    """Create a context variable that belongs to the current call, and that follows the call into its stream."""
    variable = ContextVar(name, default=default)
    _variables.append(variable)
    return variable


_stack: ContextVar[tuple[CallTracker, ...]] = call_variable("runstate_stack", ())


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


class CallTracker:
    """What the user's function has done during one call of one decorator.

    Attributes:
        outer: The trackers of the outer decorators that wrap the same function.
        result: The function's return value in a tuple, or an empty tuple.
        started_at: When the function first started, by `clock.monotonic`, or None.
        aborted: The function was cancelled, or raised because its lease or its run had ended.
    """

    def __init__(self, within: CallTracker | None = None) -> None:
        """`within` is the tracker of the next outer decorator, if the call has not entered that one yet."""
        self.outer: tuple[CallTracker, ...] = _stack.get() if within is None else (*within.outer, within)
        self.result: tuple[Any, ...] = ()
        self.started = self.aborted = False
        self.started_at: float | None = None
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
def setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable for a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        with suppress(ValueError):  # a dropped coroutine is closed in another context
            variable.reset(token)


def save_variables() -> dict[ContextVar[Any], Any]:
    """Return the values of the call variables, for `resuming`."""
    return {variable: variable.get() for variable in _variables}


@contextmanager
def resuming(saved: dict[ContextVar[Any], Any]) -> Iterator[None]:
    """Give the call variables their saved values for a block, and save the block's changes."""
    tokens = [variable.set(value) for variable, value in saved.items()]
    try:
        yield
    finally:
        saved.update(save_variables())
        with suppress(ValueError):  # a dropped coroutine is closed in another context
            for token in tokens:
                token.var.reset(token)


def block_tracker() -> CallTracker:
    """Return the tracker for a `with` block, which is never part of a stack of decorators."""
    with setting(_stack, ()):
        return CallTracker()


@contextmanager
def running_block(tracker: CallTracker, signal: Signal) -> Iterator[None]:
    """Surround the body of a `with` block, as `calling` surrounds a function."""
    tracker.started = True
    try:
        with RUNNING:
            yield
    except BaseException:
        tracker.aborted = signal.is_set()
        raise


def mark_wrapper(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Mark an SDK wrapper and return it. `functools.wraps` copies the mark to other decorators in the stack."""
    setattr(wrapper, _WRAPPER, True)
    return wrapper


@contextmanager
def calling(function: Callable[..., Any] | None) -> Iterator[Callable[[Any], Any]]:
    """Surround the call of a wrapped function, which is either the user's own or another SDK wrapper.

    None stands for an operation on that function's stream. Yields a function that records the result and returns it.
    """
    if getattr(function, _WRAPPER, None) is True:
        yield lambda value: value
        return
    stack = _stack.get()

    def returned(value: Any) -> Any:
        for tracker in stack:
            tracker.result = (value,)
        return value

    for tracker in stack:
        if not tracker.started:
            tracker.started, tracker.started_at = True, clock.monotonic()
    try:
        with setting(_stack, ()), RUNNING:
            yield returned
    except BaseException as error:
        if aborts_work(error) or any(each.signal is not None and each.signal.is_set() for each in stack):
            for tracker in stack:
                tracker.aborted = True
        raise


def aborts_work(error: BaseException) -> bool:
    """Return whether the exception ends work from outside, as opposed to a failure of the work."""
    return isinstance(error, (LeaseLostError, StoppedError)) or not isinstance(error, Exception)


def never_started(error: BaseException) -> bool:
    """Return whether the exception was raised before the user's function started."""
    return _NOT_STARTED in vars(error)
