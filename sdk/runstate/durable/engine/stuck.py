"""Decide what follows a stuck replay: a restart that can get further, or an error that says why none can."""

from __future__ import annotations

from runstate._core.runtime.reporting import report
from runstate._core.runtime.threads import in_a_loop
from runstate._core.transport.encoding import drop_none
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history.rules import Record
from runstate.durable.state import polls
from runstate.durable.state.builds import other_builds
from runstate.durable.state.restarts import Restart
from runstate.durable.warnings.divergence import (
    BLOCKED_LOOP,
    CANCELLED_BEFORE,
    CHANGED_QUESTION,
    HELD_PERMITS,
    NO_MODEL_CALL,
    describe,
    explain,
)
from runstate.errors import DivergedError, RunstateError

NEEDS_OLD_CODE = (
    "restore it and retry the job, which keeps its answers. With RUNSTATE_BUILD, a job waits for its old code instead "
    'of failing: see "Deploying changes" in the manual'
)
STARTS_OVER = (
    "The queue's hook will undo the job's steps, so a retry starts over. If the job's code has changed, give each "
    'version its own RUNSTATE_BUILD, so that such jobs wait for their old code instead: see "Deploying changes" in the '
    'manual. Otherwise the job may depend on a value that no step returned: see "Replayable handlers" in the manual.'
)
NEEDS_OWN_BUILD = "give that code a RUNSTATE_BUILD of its own, and retry the job, which keeps its answers"


def end_stuck_replay(call: DurableCall, awaited: Record, *, is_certain: bool) -> Exception:
    """Return what the attempt ends with. Hold the store's lock."""
    routine = call.routine
    store = call.store
    if (ending := polls.undo(store, routine.numbers)) is not None:
        return ending
    if doubted := routine.replay.doubted:
        try:
            for each in doubted[:-1] or doubted:  # together they may hold all permits, so the last is tried alone
                store.append("note", routine.number, drop_none(keeps=[each.number], build=store.history.build))
        except RunstateError as full:
            return full
        return Restart("one of its later calls depends on an error that it has raised")
    cause = routine.stall_causes.get(awaited) or explain(awaited, routine.unmatched, call.made)
    hints = _hints(call, is_certain=is_certain)
    if call.execution.check != "result" and (tail := routine.replay.to_discard_if_stuck()):
        store.discard_tails(tail)
        report(
            f"job {call.execution.task_id} restarts and pays again from {describe(tail[0])} on, because its handler "
            f"did not repeat that call. {' '.join([cause, *hints])}"
        )
        return Restart(f"it did not repeat {describe(tail[0])}")
    has_model_call = any(each.kind == "model" for each in store.history.records_with("key"))
    if not (has_model_call or cause == CHANGED_QUESTION):
        hints.insert(0, NO_MODEL_CALL)
    message = _divergence(call, awaited, " ".join([cause, *hints]), is_certain=is_certain)
    may_hold_permits = call.made is not None and not is_certain and call.execution.check is None
    return DivergedError(f"{message} {HELD_PERMITS}" if may_hold_permits else message)


def _hints(call: DurableCall, *, is_certain: bool) -> list[str]:
    """Return sentences on what may keep another branch from making the recorded call."""
    hints = []
    if call.gave_up_after is not None:
        hints.append(CANCELLED_BEFORE)
    if call.blocking and in_a_loop() and not is_certain:
        hints.append(BLOCKED_LOOP)
    return hints


def _divergence(call: DurableCall, awaited: Record, cause: str, *, is_certain: bool) -> str:
    execution = call.execution
    then = call.routine.replay.next_start(awaited.number)
    within = "" if is_certain else f" within {execution.stall_seconds:g} s"
    after = "" if then is None else f", and {describe(then)} comes after it"
    problem = f"the handler did not repeat {describe(awaited)}{within}{after}. {cause}"
    if execution.check is not None:
        return problem
    if other_builds(call.store):
        return f"{problem} Another build has recorded the job."
    if execution.settings.has_undo:
        return f"{problem} {STARTS_OVER}"
    remedy = NEEDS_OLD_CODE if call.store.history.build is None else NEEDS_OWN_BUILD
    if execution.settings.version > 1:
        remedy = f"raise version=, keep the old code for `runstate.job_version() <= {call.store.version}`, and retry it"
    return (
        f"{problem} If the job's code has changed, {remedy}. "
        "Otherwise it may depend on a value that no step returned, such as the time, a tool's result or a "
        'session: see "Replayable handlers" in the manual. To repeat all work '
        f"from there, including side effects and approvals, run `runstate retry {execution.task_id} --from-step "
        f"{awaited.ends or awaited.number}`.{'' if is_certain else ' If it is only slow, raise replay_timeout=.'}"
    )
