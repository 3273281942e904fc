"""Keep how the jobs that a handler waits for have ended, because the cluster may delete them first.

Each ending is a note. No replay waits for a note, so a history resumes whether or not its worker kept them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from runstate._operations.durable.rules import STARTS
from runstate._operations.durable.scopes import Scope

Task = Mapping[str, Any]  # as the HTTP API returns it

_OF_SUCCESS = ("id", "state", "outcome")
_OF_FAILURE = (
    "id",
    "state",
    "mailboxId",
    "outcomeReason",
    "lastError",
    "cause",
    "label",
    "attempt",
    "traceback",
    "input",
)


def recall(scope: Scope, job_id: str) -> tuple[Task | None, bool]:
    """Return the recorded ending of a job, and whether it is final. Otherwise it applies only if the job is gone.

    Like the error of a step, a failure is final once another step has started. A retry reopens it all the same.
    """
    store = scope.execution.store
    with store.lock:
        if (note := store.children.get(job_id)) is None:
            return None, False
        if note.body["task"]["state"] == "SUCCEEDED":
            return note.body["task"], True
        later = (each for each in store.history.records_in(note.parent) if each.number > note.number)
        is_own = note.body["seenBy"] == scope.execution.job.delivery.message["taskId"]
        return note.body["task"], is_own and any(each.kind in STARTS for each in later)


def keep(scope: Scope, job_id: str, task: Task) -> None:
    """Record the ending of a job. The next record is written after it, so the caller need not wait."""
    execution, store = scope.execution, scope.execution.store
    names = _OF_SUCCESS if task["state"] == "SUCCEEDED" else _OF_FAILURE
    kept = {name: task[name] for name in names if name in task}
    body = {"child": job_id, "task": kept, "seenBy": execution.job.delivery.message["taskId"]}
    with store.lock:
        before = store.children.get(job_id)
        if not (store.is_half_full or execution.closed.is_set() or (before is not None and before.body == body)):
            store.children[job_id], _ = store.append("note", scope.number, body)


def rename(scope: Scope, old_id: str, new_id: str, queue_id: str) -> None:
    """Let an ending from before an import answer for the ID that its job has now."""
    store = scope.execution.store
    with store.lock:
        if (note := store.imported_children.get(old_id)) is not None:
            task = {**note.body["task"], "id": new_id, "mailboxId": queue_id}
            store.children.setdefault(new_id, replace(note, body={**note.body, "task": task, "seenBy": None}))
