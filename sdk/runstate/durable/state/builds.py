"""Leave a job that this build cannot replay to the other builds, instead of failing it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from runstate._core.work.verdicts import Verdict
from runstate.durable.history.rules import HANDLER
from runstate.durable.history.store import Store
from runstate.durable.state.routines import RUNNING, Execution
from runstate.errors import DivergedError

BUILDS_MAX = 8  # that the cluster takes
_WRITTEN_BY = "_written_by"  # the attribute with which `written_by` marks an error

NAMES_MAX = 10_000  # a program may compute the names of its steps

_defined: dict[str, bool] = {}  # by name, whether that was outside any job, so that the same code always defines it


def written_by(error: Exception, builds: Iterable[str | None]) -> Exception:
    """Mark an error about data outside the job's history, which other builds may be able to use. Return it."""
    vars(error)[_WRITTEN_BY] = list(builds)
    return error


def other_builds(store: Store) -> list[str | None]:
    """Return the other builds that have recorded calls, newest first, if this one has a name. Hold the store's lock.

    A fork is meant for the current code, so it never waits for the build of the original.
    """
    own = store.history.build
    calls = sorted(store.history.records_with("key"), key=lambda call: -call.number)
    names = dict.fromkeys(call.body.get("build") for call in calls if call.number > store.inherited)
    return [] if own is None else [name for name in names if name != own]


async def decline_fields(execution: Execution) -> dict[str, Any] | None:
    """Return the `decline` of a nack, or None if this build has recorded the whole history, or has no name."""
    store = execution.store
    with store.lock:
        others = other_builds(store)
    return _fields(store, others) if others else None


async def decline_after(execution: Execution, verdict: Verdict) -> dict[str, Any] | None:
    """Return the `decline` of a nack, if what another build has written may be the cause of a failure."""
    store = execution.store
    if store.history.build is not None and (writers := vars(verdict.blamed).get(_WRITTEN_BY)) is not None:
        with store.lock:
            return _fields(store, [*writers, *other_builds(store)])
    if isinstance(verdict.blamed, DivergedError):
        return await decline_fields(execution)
    # A framework raises its own error for a tool that is gone. Any other final error is the handler's decision.
    if verdict.job != "retry":
        return None
    is_outage = verdict.cause is not None or execution.has_model_failed
    if _is_in_replay(execution) or not (is_outage or _is_responsible(store)):
        return await decline_fields(execution)
    return None


def _fields(store: Store, others: Iterable[str | None]) -> dict[str, Any]:
    names = [name for name in dict.fromkeys(others) if name is not None]
    return {"build": store.history.build, "recordedBy": names[:BUILDS_MAX]}


def _is_responsible(store: Store) -> bool:
    """Return whether this build has run the last completed step, or else the first call.

    Only one build has, so an error that all builds have still fails the job.
    """
    history = store.history
    with store.lock:
        calls = sorted(history.records_with("key"), key=lambda call: call.number)
        outcomes = {call: history.outcome_of(call) for call in calls if call.kind == "step"}
    completed = [call for call, outcome in outcomes.items() if outcome is not None and not outcome.failed]
    return all(call.body.get("build") == history.build for call in completed[-1:] or calls[:1])


def _is_in_replay(execution: Execution) -> bool:
    """Return whether the history has a record that the attempt has not reached."""
    with execution.store.lock:
        replay = execution.replays.get(HANDLER)
        return replay is None or replay.awaited is not None or execution.is_replaying()


# ------------------------------------------------------------------ renamed steps
#
# A process knows which steps it defines, so that a failure hook can notice one that a deploy has renamed.


def define_step(name: str) -> None:
    if len(_defined) < NAMES_MAX:
        _defined.setdefault(name, not RUNNING)


def start_fields(execution: Execution, name: str) -> dict[str, Any]:
    """Return the fields of a step's start that `is_gone` needs."""
    return {"isStatic": True} if execution.settings.has_undo and _defined.get(name) else {}


def is_gone(name: str, start: Mapping[str, Any]) -> bool:
    """Return whether only other code than this can have recorded a step, given the body of its start."""
    return "isStatic" in start and name not in _defined
