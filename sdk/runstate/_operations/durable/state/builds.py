"""Leave a job that this build cannot replay to the other builds, instead of failing it."""

from __future__ import annotations

from typing import Any

from runstate._operations.durable.history.rules import HANDLER
from runstate._operations.durable.history.store import Store
from runstate._operations.durable.state.routines import Execution

BUILDS_MAX = 8  # that the cluster takes


def other_builds(store: Store) -> list[str | None]:
    """Return the other builds that have recorded calls, newest first, if this one has a name. Hold the store's lock."""
    own = store.history.build
    calls = sorted(store.history.records_with("key"), key=lambda call: -call.number)
    names = dict.fromkeys(call.body.get("build") for call in calls)
    return [] if own is None else [name for name in names if name != own]


async def decline_fields(execution: Execution) -> dict[str, Any] | None:
    """Return the `decline` of a nack, or None if this build has recorded the whole history, or has no name."""
    store = execution.store
    with store.lock:
        others = other_builds(store)
    if not others:
        return None
    return {"build": store.history.build, "recordedBy": [name for name in others if name is not None][:BUILDS_MAX]}


def is_in_replay(execution: Execution) -> bool:
    """Return whether the history has a record that the attempt has not reached."""
    with execution.store.lock:
        replay = execution.replays.get(HANDLER)
        return replay is None or replay.awaited is not None or execution.is_replaying()
