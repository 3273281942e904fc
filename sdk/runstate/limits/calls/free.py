"""The hooks of `budget`, `limit` and `slots` in a replay check, where they take nothing and charge nothing."""

from __future__ import annotations

from runstate._core.work.context import RunContext
from runstate.limits.calls.hooks import CallHooks
from runstate.runs.run import Run


class _FreeContext(RunContext):
    """Stands for the value of any of their `with` blocks."""

    def report_cost(self, amount: object) -> None:
        pass

    def report_units(self, units: int) -> None:
        pass


class FreeHooks(CallHooks):
    covers_streams = True
    has_ending = False

    def __init__(self, run: Run) -> None:
        self._run = run

    async def begin(self) -> None:
        outer = await self._run.context()
        self.context = _FreeContext(outer.run, outer.signal, outer.attempt, outer.key, outer.job_id)
