"""Track whether an exception came before the user's function started, through a stack of decorators.

With `@once` around `@budget`, a refused reservation reaches `once` as an exception from the function it wraps. `once`
must not count it as an attempt. Likewise `budget` must not charge a call that was cancelled while an inner `slots` was
still waiting. So a verb marks the exceptions of its preparation, and the mark is removed when an exception leaves the
user's function. An unmarked exception counts as started, which is the safe side for both money and attempts.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

_NOT_STARTED = "_runstate_not_started"
_WRAPPER = "_runstate_wrapper"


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


def mark_wrapper(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a verb's wrapper and return it. `functools.wraps` copies the mark to other decorators in the stack."""
    setattr(wrapper, _WRAPPER, True)
    return wrapper


def calling(function: Callable[..., Any]) -> AbstractContextManager[None]:
    """Return the context for calling a wrapped function, which is either the user's own or another verb's wrapper."""
    return nullcontext() if getattr(function, _WRAPPER, None) is True else RUNNING


def never_started(error: BaseException) -> bool:
    """Return whether the exception was raised before the user's function started."""
    return _NOT_STARTED in vars(error)
