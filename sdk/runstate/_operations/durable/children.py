"""Keep how the jobs that a handler waits for have ended, because the cluster may delete them first.

Each ending is a note. No replay waits for a note, so a history resumes whether or not its worker kept them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any

from runstate._operations.durable.routines import Phase, Routine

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


def recall(routine: Routine, job_id: str) -> tuple[Task | None, bool]:
    """Return the recorded ending of a job, and whether it is final. Otherwise it applies only if the job is gone.

    A failure is final once a step has followed it, or a replay that saw a later success would skip that step. It is not
    final for a retry of the caller, or after the replay has passed those steps, one of which may have retried the job.
    """
    store, task_id = routine.execution.store, routine.execution.job.delivery.message["taskId"]
    with store.lock:
        if not (notes := store.children.get(job_id)):
            return None, False
        position = math.inf if (start := routine.replay.next_start(0)) is None else start.number
        own = (each for each in reversed(notes) if each.body.get("seenBy") == task_id and each.number < position)
        note = next(own, notes[-1])
        is_followed = note.body.get("seenBy") == task_id and routine.replay.next_start(note.number) is not None
    return deepcopy(note.body["task"]), is_followed or note.body["task"]["state"] == "SUCCEEDED"


def keep(routine: Routine, job_id: str, task: Task) -> None:
    """Record the ending of a job. The next record is written after it, so the caller need not wait."""
    execution, store = routine.execution, routine.execution.store
    names = _OF_SUCCESS if task["state"] == "SUCCEEDED" else _OF_FAILURE
    kept = deepcopy({name: task[name] for name in names if name in task})  # the handler may change its result
    body = {"child": job_id, "task": kept, "seenBy": execution.job.delivery.message["taskId"]}
    with store.lock:
        notes = store.children.setdefault(job_id, [])
        if not (store.is_half_full or execution.phase >= Phase.CLOSED or (notes and notes[-1].body == body)):
            notes.append(store.append("note", routine.number, body)[0])


def rename(routine: Routine, old_id: str, new_id: str, queue_id: str) -> None:
    """Let an ending from before an import answer for the ID that its job has now."""
    store = routine.execution.store
    with store.lock:
        if notes := store.imported_children.get(old_id):
            task = {**notes[-1].body["task"], "id": new_id, "mailboxId": queue_id}
            store.children.setdefault(new_id, [replace(notes[-1], body={"task": task})])
