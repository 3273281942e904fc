"""Say whether the caller is part of a replay check, which may only read."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

# Ends the check because of an action, such as "sends POST /claims", and returns the error to raise in its place.
REFUSE: ContextVar[Callable[[str], Exception] | None] = ContextVar("runstate_refuse", default=None)


def is_checking() -> bool:
    return REFUSE.get() is not None


def refuse_in_check(action: str) -> None:
    """Raise in place of an action that a replay check must not take."""
    if (refuse := REFUSE.get()) is not None:
        raise refuse(action)
