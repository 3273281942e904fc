"""Refuse a call that no further attempt could make."""

from __future__ import annotations

from runstate._core.work.verdicts import mark_final
from runstate.durable.state.routines import ROUTINE, Routine
from runstate.errors import ConfigError, NonRetryableError


def failing_job(message: str, routine: Routine | None = None) -> Exception:
    """Return a ConfigError that fails the caller's job without a retry.

    A durable job fails even if its framework hides the error, or passes it only to the model. Pass `routine` outside
    the caller's context.
    """
    if (routine := routine or ROUTINE.get()) is not None:
        routine.execution.end.stop(NonRetryableError(message))
    return mark_final(ConfigError(message))
