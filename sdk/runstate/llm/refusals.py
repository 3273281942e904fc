"""Mark the errors of calls that a meter did not send, and let them pass through the providers' clients.

These clients retry an unknown exception from a transport, and then report "Connection error". They raise their own
exceptions unchanged, so a refusal also inherits from the base exception of each client that the program has imported.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from runstate.errors import RunstateError

_PROVIDER_ERRORS = {"anthropic": "AnthropicError", "openai": "OpenAIError"}
_MARK = "_not_sent"


def refusal_of(error: BaseException) -> RunstateError | None:
    """Return the SDK's error if a meter refused a call, and otherwise None.

    Args:
        error: What the provider's client raised. Some, such as LiteLLM, wrap the meter's error in their own.

    Example:
        if isinstance(runstate.llm.refusal_of(error), runstate.BudgetExceededError):
            runstate.stop()
    """
    chain = [error]
    for each in chain:
        if isinstance(each, RunstateError) and was_not_sent(each):
            return each
        links = each.__cause__, each.__context__
        chain += [link for link in links if link is not None and not any(link is seen for seen in chain)]
    return None


def was_not_sent(error: BaseException) -> bool:
    """Return whether an error, or a cancellation, ended a call before a meter sent it."""
    return _MARK in vars(error)


@contextmanager
def before_sending() -> Iterator[None]:
    """Mark whatever leaves the block, and give a `RunstateError` the base classes of the providers' exceptions."""
    try:
        yield
    except BaseException as error:
        vars(error)[_MARK] = True
        if not isinstance(error, RunstateError):
            raise
        found = (getattr(sys.modules.get(module), name, None) for module, name in _PROVIDER_ERRORS.items())
        bases = tuple(base for base in found if isinstance(base, type))
        if not bases:
            raise
        kind: type = type(error)
        refusal = _copy(error, _subclass(kind, bases))
        raise refusal.with_traceback(error.__traceback__) from error.__cause__


def _copy(error: RunstateError, kind: type[RunstateError]) -> RunstateError:
    copy = kind(error.message)
    vars(copy).update(vars(error))
    return copy


@cache
def _subclass(kind: type[RunstateError], bases: tuple[type, ...]) -> type[RunstateError]:
    def reduce(error: RunstateError) -> tuple[Any, ...]:  # another process has only the original class
        return _copy(error, kind).__reduce__()

    return type(kind.__name__, (kind, *bases), {"__module__": kind.__module__, "__reduce__": reduce})
