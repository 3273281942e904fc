"""Notice code that has got an interrupt and does not end, such as a retry loop that catches every exception."""

from __future__ import annotations

import math

from runstate._core.runtime.reporting import report
from runstate._core.work.verdicts import classify
from runstate.durable.state.identity import next_try
from runstate.durable.state.routines import Execution, Routine
from runstate.errors import DivergedError


class HoldUpWatch:
    """Watches one attempt. Call `check` regularly."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._due_at: float | None = None  # by `Execution.now`, while only interrupted code is running

    def check(self) -> Routine | None:
        """Warn of a hold-up that has lasted `replay_timeout`. Return the handler if the attempt must end without it."""
        execution = self._execution
        handler = self._find_held_up()
        if handler is None:
            self._due_at = None
        elif self._due_at is None:
            self._due_at = execution.now() + execution.stall_seconds
        if self._due_at is None or execution.now() < self._due_at:
            return None
        self._due_at = math.inf
        # Ending it cuts off a slow clean-up, and leaves a thread running beside the replay.
        has_cause = execution.end.interrupt is not None or execution.end.has_pause
        must_end = (has_cause and execution.settings.pause_seconds is not None) or self._fails_anyway()
        remedy = "The job keeps its worker until it does. To end such attempts, set the queue's pause_after=."
        report(
            f"job {execution.task_id} was interrupted {execution.stall_seconds:g} s ago, but "
            "its code has not ended. A framework or a retry loop may have caught the interrupt, or may wait for the "
            f"interrupted call. {'The worker ends the attempt without it.' if must_end else remedy}"
        )
        return handler if must_end else None

    def _find_held_up(self) -> Routine | None:
        """Return the handler if an interrupted routine is running, and no step except those around it."""
        left = [routine for routine in list(self._execution.routines) if routine.state == "left"]
        if not left:
            return None
        *_, handler = left[0].lineage()
        steps = {each for routine in left for each in routine.lineage()} - {handler}
        return handler if len(handler.running) <= len(steps) else None

    def _fails_anyway(self) -> bool:
        error = self._execution.end.interrupt
        if error is None or (isinstance(error, DivergedError) and next_try(self._execution) is not None):
            return False
        return classify(error, non_retryable=self._execution.settings.non_retryable).job == "fail"
