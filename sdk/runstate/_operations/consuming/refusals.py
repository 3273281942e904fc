"""Handle deliveries whose handler never started, because a budget, limit or pool around it rejected the call.

Such a rejection is called a refusal here. The delivery is rolled back and uses no attempt. A temporary refusal pauses
the consumer, which would otherwise receive the same delivery again at once. A misconfiguration ends the consumer.

Errors that belong to the job itself, such as an input from which `once` cannot compute a key, are not refusals. They
use attempts, so that the job cannot block its queue. That includes a shortage in the job's own key of a split budget:
a pause would let one run or customer hold back all others.

A job that fails because the space is full is treated like a temporary refusal, although its handler has started.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runstate import errors
from runstate._operations.call_tracking import never_started
from runstate._runtime.reporting import report

FIRST_PAUSE_SECONDS = 0.25
PAUSE_SECONDS_MAX = 10.0


def is_refusal(error: BaseException) -> bool:
    """Return whether the handler never started, for a reason that is not the job's."""
    if (
        not isinstance(error, errors.RunstateError)
        or isinstance(error, errors.DeadlockError)
        or not never_started(error)
        or _is_short_of_own_budget(error)
    ):
        return False
    misconfigured = isinstance(error, (errors.AuthError, errors.NotFoundError)) or "differs" in error.details
    return misconfigured or is_temporary(error)


def _is_short_of_own_budget(error: errors.RunstateError) -> bool:
    of_budget = isinstance(error, errors.BudgetExceededError) or error.details.get("kind") == "budget"
    return of_budget and "key" in error.details


def space_full_error(error: BaseException) -> errors.RunstateError | None:
    """Return the error of a full space, if it is `error`, one of its causes, or in its exception group."""
    return _find(error, lambda each: bool(each.details.get("spaceFull")))


def is_capped(error: BaseException) -> bool:
    """Return whether work failed because its key of a split budget is spent, or its run lacks the budget's tag."""

    def matches(each: errors.RunstateError) -> bool:
        untagged = isinstance(each, errors.ValidationError) and "tag" in each.details
        return untagged or bool(each.details.get("exhausted"))

    return _find(error, matches) is not None


def _find(error: BaseException, matches: Callable[[errors.RunstateError], bool]) -> errors.RunstateError | None:
    pending, seen = [error], set[int]()
    while pending:
        each = pending.pop()
        if isinstance(each, errors.RunstateError) and matches(each):
            return each
        seen.add(id(each))
        members = getattr(each, "exceptions", None)
        causes = (each.__cause__, *(members if isinstance(members, tuple) else ()))
        pending += [cause for cause in causes if isinstance(cause, BaseException) and id(cause) not in seen]
    return None


def is_temporary(refusal: errors.RunstateError) -> bool:
    """Return whether the refusal can pass without a change to the worker."""
    shortages = (errors.BudgetExceededError, errors.RateLimitError, errors.TimeoutError)
    return isinstance(refusal, shortages) or errors.is_transient(refusal)


class Backoff:
    """The pause of one consumer, which doubles while its deliveries are refused."""

    def __init__(self) -> None:
        self._seconds = FIRST_PAUSE_SECONDS
        self._refusal: str | None = None
        self._finished = asyncio.Event()

    @property
    def due(self) -> bool:
        """Whether a pause must come before the next delivery."""
        return self._refusal is not None

    @property
    def probing(self) -> bool:
        """Whether no handler has finished since the last pause, so that the next delivery may be refused too."""
        return self._seconds > FIRST_PAUSE_SECONDS

    def note_refusal(self, what: str, error: errors.RunstateError) -> None:
        """Pause before the next delivery."""
        outcome = "could not continue" if space_full_error(error) else "did not start"
        self._refusal = f"{what} {outcome} and keeps its attempts: {type(error).__name__}: {error}"
        self._finished.clear()

    def reset(self) -> None:
        """End the pause: a handler has finished, which may have freed what was missing."""
        self._seconds, self._refusal = FIRST_PAUSE_SECONDS, None
        self._finished.set()

    async def wait(self) -> None:
        """Wait for the end of the pause, if there is one."""
        if self._refusal is None:
            return
        seconds, self._seconds = self._seconds, min(2 * self._seconds, PAUSE_SECONDS_MAX)
        report(f"{self._refusal}. Trying again within {seconds:g} s.")
        timer = asyncio.get_running_loop().call_later(seconds, self._finished.set)
        try:
            await self._finished.wait()
        finally:
            timer.cancel()
        self._refusal = None
