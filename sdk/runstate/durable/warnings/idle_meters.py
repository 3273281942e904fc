"""Warn if a durable job succeeds although the meter that instruments its process has never seen a model call.

That is the only sign of a call that no hook can see, such as one in a subprocess or over gRPC.
"""

from __future__ import annotations

from runstate._core.runtime.reporting import report
from runstate.durable.history.store import Store

IDLE_METERS: set[str] = set()  # the labels of those that instrument this process, until any meter sees a call


def warn_of_idle_meters(store: Store, job_id: str) -> None:
    """Look at a job that has succeeded. One that has waited for other jobs may have left its model calls to them."""
    if not IDLE_METERS:
        return
    with store.lock:
        history = store.history
        has_model_call = any(record.kind == "model" for record in history.records_with("key"))
        has_children = bool(history.records_with("child"))
    if has_model_call or has_children:
        return
    for label in sorted(IDLE_METERS):
        report(
            f"{label}: job {job_id} has succeeded, but no model call of this process has reached a meter. If "
            "the job calls a model in a subprocess, over gRPC or through a library with its own HTTP code, that is "
            "neither limited nor charged. Use meter.endpoint() or meter.call() for it."
        )
    IDLE_METERS.clear()
