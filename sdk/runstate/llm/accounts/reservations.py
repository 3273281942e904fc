"""Explain why a call's reservation is refused, or makes it wait. For the private loop only."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context

from runstate._core.resources.lookup import put_by_name, with_named
from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate._core.session.session import Space
from runstate._core.values import money
from runstate.errors import BudgetExceededError, ConfigError, RunstateError

WAIT_SECONDS = 1.0  # a shorter wait needs no explanation
LOOKUP_INTERVAL_SECONDS = 60.0


def explain_unlimited(model: str, output_tokens: int, reserved: int) -> str:
    """Return the cause of the large reservation of a request without an output limit, and the remedy."""
    return (
        f"A request for model {model!r} has no output limit, so it reserves {money.text(reserved)} for up to "
        f"{output_tokens} output tokens. Set an output limit in the request, such as max_tokens, or raise the budget."
    )


async def explain_refusal(
    space: Space, error: BudgetExceededError, *, reserved: int, likely: int, unlimited: str | None
) -> BudgetExceededError:
    """Return a budget's refusal with its remedies. It is `exhausted` if the reservation exceeds the whole limit.

    Args:
        space: The space.
        error: The cluster's error.
        reserved: The amount that was refused.
        likely: The amount that `reserve="estimate"` would reserve.
        unlimited: The result of `explain_unlimited`, if that is the cause of the amount.
    """
    remedies = [unlimited] if unlimited else []
    details = error.details
    if "key" not in details and await _exceeds_limit(space, details["name"], reserved):
        details = {**details, "exhausted": True}
    with suppress(ConfigError):  # an overdrawn budget has a negative amount
        if likely < reserved and likely <= money.parse(details.get("available", ""), "available"):
            remedies.append(
                "The meter reserves a call's worst-case price. To reserve its expected price of "
                f'{money.text(likely)} instead, pass reserve="estimate".'
            )
    message = " ".join([f"{error.message.removesuffix('.')}.", *remedies]) if remedies else error.message
    return BudgetExceededError(
        message, code=error.code, status=error.status, request_id=error.request_id, details=details
    )


async def _exceeds_limit(space: Space, budget: str, amount: int) -> bool:
    """Read the limit again, because a job must not fail for good over one that has been raised."""
    with suppress(RunstateError):
        found = await put_by_name(space, "budgets", budget, {})
        return amount > int(found["limitMinor"]) * money.minor_unit(found["scale"])
    return False


class WaitCheck:
    """Warns once if one meter's requests without an output limit wait for money.

    A request that waits does not learn what it waits for, so this reads the budgets, at most once a minute.
    """

    def __init__(self) -> None:
        self._due_at = 0.0

    @contextmanager
    def watching(self, space: Space, budgets: Sequence[str], warn: Callable[[str], None]) -> Iterator[None]:
        """Call `warn` with the name of a budget that has waiters, if the block takes long."""

        def start() -> None:
            if clock.monotonic() >= self._due_at:
                self._due_at = clock.monotonic() + LOOKUP_INTERVAL_SECONDS
                private_loop().spawn_daemon(self._check(space, budgets, warn))

        # In an empty context, so that the lookup is no part of the caller's job or trace.
        timer = asyncio.get_running_loop().call_later(WAIT_SECONDS, start, context=Context())
        try:
            yield
        finally:
            timer.cancel()

    async def _check(self, space: Space, budgets: Sequence[str], warn: Callable[[str], None]) -> None:
        with suppress(RunstateError):
            for name in budgets:
                reply = await with_named(
                    space, "budgets", name, lambda found: space.request("GET", f"/budgets/{found['id']}")
                )
                if reply.body.get("waiting"):
                    self._due_at = math.inf
                    warn(name)
                    return
