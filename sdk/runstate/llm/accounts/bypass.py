"""Warn about a meter that spends freely beside another that charges the same model to a budget of another name."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from contextvars import Context

from runstate._core.runtime import clock
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report
from runstate._core.session.session import Space
from runstate.errors import RunstateError
from runstate.llm.accounts.limits import Limit
from runstate.llm.pricing.model_names import undated

FIRST_INTERVAL_SECONDS = 60.0


class BypassCheck:
    """Looks for a budget that one meter omits. The lookups become rarer, but another meter may start at any time."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.due_at = 0.0
        self._interval_seconds = FIRST_INTERVAL_SECONDS

    def note_call(self, space: Space, model: str, budgets: Sequence[Limit]) -> None:
        """Start a lookup in the background, if one is due. Runs on the private loop."""
        now = clock.monotonic()
        if now >= self.due_at and not budgets:
            self.due_at = now + self._interval_seconds
            self._interval_seconds *= 2
            # In an empty context, so that a lookup that finds nothing is no error in the caller's trace.
            Context().run(private_loop().spawn_daemon, self._check(space, model))

    async def _check(self, space: Space, model: str) -> None:
        if (budget := await self._find(space, model)) is not None:
            self.due_at = math.inf
            report(
                f"meter {self._name!r}: its calls are neither limited by budget {budget!r} nor charged to it. Name it "
                "in budgets=, as the other meters do. If this one should charge nothing, pass budgets={}."
            )

    async def _find(self, space: Space, model: str) -> str | None:
        """Return a budget that other meters charge for the model."""
        with suppress(RunstateError):
            for row in (await space.request("GET", "/spending", query={"by": "model"})).body["spending"]:
                if row["kind"] == "MODEL" and undated(row["name"]) == undated(model):
                    return str(row["budget"])
        return None
