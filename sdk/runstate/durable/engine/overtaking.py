"""Let recorded calls go ahead in a replay that stands still.

A call that waits for its turn may hold a limiter's permit, which the caller of an earlier record needs. A new call
never overtakes, because it may be a changed one. Nor does one whose error is withheld. `turns` holds the store's lock.
"""

from __future__ import annotations

import math
from contextlib import suppress

from runstate._core.runtime.reporting import report
from runstate._core.transport.encoding import drop_none
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.state.builds import other_builds
from runstate.durable.warnings.divergence import CANCELLED_BEFORE, describe, explain
from runstate.errors import RunstateError

BRIEF_SECONDS = 1.0  # for which the order is kept if the history explains why it cannot be


def open_start(call: DurableCall) -> Record | None:
    """Return the start of a step that may run ahead. A wait must not, or a diverged job would take its message."""
    start = call.start
    if start is None or start.kind != "step" or call.gave_up_after is not None or call.execution.check is not None:
        return None
    return start if call.store.history.outcome_of(start) is None else None


def patience(call: DurableCall, awaited: Record) -> float:
    """Return the seconds without progress after which a call overtakes the awaited record."""
    replay = call.routine.replay
    if call.routine.results.gaps.exist:  # a wait without a record may be reading its job
        return math.inf
    if replay.is_unordered:
        return -math.inf
    is_explained = awaited.number in replay.overtaken or any(each.place < awaited.place for each in replay.doubted)
    return min(call.execution.stall_seconds / 2, BRIEF_SECONDS if is_explained else math.inf)


def may_run_ahead(call: DurableCall) -> bool:
    """Code that may not fit the history must run no step, or the code that fits could no longer replay the job."""
    return not (other_builds(call.store) or call.store.history.version_trial(call.execution.task_id))


def overtake(call: DurableCall, own: Record, awaited: Record) -> None:
    """Let a call go ahead with its own record, and all others that have one, until the order is restored."""
    routine = call.routine
    if not routine.replay.is_unordered:
        cause = explain(awaited, routine.unmatched, call.made)
        routine.stall_causes[awaited] = cause if call.gave_up_after is None else f"{cause} {CANCELLED_BEFORE}"
        routine.wake_all()
        if awaited.number not in routine.replay.overtaken:
            _record(call, awaited)
    routine.replay.note_overtaking(own, awaited)
    call.execution.note_progress()


def _record(call: DurableCall, awaited: Record) -> None:
    replay = call.routine.replay
    replay.overtaken.add(awaited.number)
    with suppress(RunstateError):  # a full history fails at its next call
        note = drop_none(overtaken=[awaited.number], build=call.store.history.build)
        call.store.append("note", call.routine.number, note)
    if not (replay.doubted or replay.to_discard_if_stuck()):  # no step depends on the order of a tail
        report(
            f"job {call.execution.task_id} has not repeated {describe(awaited)} yet, so it now gets its results in "
            "another order than the first time. If its branches share a limiter, take the permit inside the step."
        )
