"""Derive why a task produces nothing at the moment, or why it has failed. No result has the text of an error."""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS, last_served_ms, longest_running, ready_since_ms
from runstate_statemachine.diagnostics.tasks.family import ANCESTORS_MAX, UNFINISHED
from runstate_statemachine.diagnostics.waiters import blocked_at
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.wait_queue import OF_TASK, WAITERS, Waiter
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    CHILDREN,
    DELAYED,
    FAILED,
    LEASED,
    UNSETTLED,
    Message,
    bucket_key,
    effective_status,
    task_id_of,
)
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.schema.errors import INSUFFICIENT_BUDGET
from runstate_statemachine.schema.types import Response

Cause: TypeAlias = Literal["cap", "provider", "diverged", "error"]

SUB_AGENTS_MAX = 32
WAITERS_MAX = 64  # of one task that are examined
PICKUP_MS = 2_000  # an idle worker leaves no trace, but takes a task sooner than this


class Progress(Response, frozen=True, kw_only=True):
    """What a task is doing. `jobId` is its first ID.

    - `queued`: no worker has taken it yet. `hasWorker` says whether one serves its queue.
    - `working`: its handler is running.
    - `limited`: it waits for a quota, a pool or reserved money, before it starts or in its handler.
    - `waiting`: it has paused, for example for an answer, a timer or other tasks.
    - `retrying`: an attempt has failed. The next one has the number `attempt`, and can start at `retryAt`.
    - `failed`: `cause` is `cap` for a spent budget, `provider` for a failed model call, `diverged` for a failed replay,
      or else `error`.
    """

    job_id: str
    queue: str
    state: Literal["queued", "working", "limited", "waiting", "retrying", "succeeded", "failed", "cancelled", "expired"]
    has_worker: bool | UnsetType = UNSET
    attempt: int | UnsetType = UNSET
    retry_at: str | UnsetType = UNSET
    cause: Cause | UnsetType = UNSET


class TreeProgress(Progress, frozen=True, kw_only=True):
    """`subAgents` has up to 32 of the unfinished tasks below it, level by level."""

    sub_agents: list[Progress]


def of_tree(view: View, task: Message) -> TreeProgress:
    """Describe a task and, unless it has ended, those below it."""
    examined = islice(descendants(view, task), SUB_AGENTS_MAX if _is_unfinished(view, task) else 0)
    shown = [one for one in examined if not one.unstreamed and _is_unfinished(view, one)]
    return TreeProgress(**_fields(view, task), sub_agents=[Progress(**_fields(view, one)) for one in shown])


def limiting_waiter(view: View, task: Message) -> Waiter | None:
    """Return the oldest wait of a running task's handler for a quota, a pool or a budget."""
    if task.lease is None or not task.task or effective_status(view, task).state != LEASED:
        return None
    for waiter in islice(view.rows(WAITERS).ordered(OF_TASK, (task.space, task.task_id)), WAITERS_MAX):
        is_current = waiter.since_ms >= task.lease.since_ms  # a worker that has died leaves its waiters behind
        if is_current and wait_queue.is_waiting(view, waiter):
            return blocked_at(view, waiter)
    return None


def _is_unfinished(view: View, task: Message) -> bool:
    return effective_status(view, task).state in UNSETTLED


def _cause_of(view: View, task: Message) -> Cause:
    """Return why a task has failed. If it blames a child, that is the cause of its first failed one."""
    for _ in range(ANCESTORS_MAX):
        if task.cause is not UNSET and task.cause[0] == INSUFFICIENT_BUDGET.code:
            return "cap"
        if task.error_source in ("provider", "replay"):
            return "provider" if task.error_source == "provider" else "diverged"
        child = view.rows(MESSAGES).first(CHILDREN, (task.family_id, FAILED))
        if task.error_source != "child" or child is None:
            break
        task = child
    return "error"


def descendants(view: View, task: Message) -> Iterator[Message]:
    """Yield the unfinished tasks below a task, level by level."""
    parents = deque([task])
    while parents:
        family_id = parents.popleft().family_id
        for state in UNFINISHED:
            for child in view.rows(MESSAGES).ordered(CHILDREN, (family_id, state)):
                parents.append(child)
                yield child


def _fields(view: View, task: Message) -> dict[str, Any]:
    queue = view.rows(QUEUES)[task.mailbox_id]
    return {"job_id": task_id_of(task.family_id), "queue": queue.name, **_state_fields(view, queue, task)}


def _state_fields(view: View, queue: Queue, task: Message) -> dict[str, Any]:
    state = effective_status(view, task).state
    if state not in UNSETTLED:
        return {"state": state.lower(), "cause": _cause_of(view, task) if state == FAILED else UNSET}
    if state == LEASED:
        return {"state": "working" if limiting_waiter(view, task) is None else "limited"}
    if state == DELAYED and task.postponed:
        return {"state": "waiting"}
    if state == DELAYED and task.attempt:
        return {"state": "retrying", "attempt": task.attempt + 1, "retry_at": view.lease_text(task.due_ms)}
    needed = dispatch.bucket_requirements(queue, bucket_key(task))
    if state != DELAYED and any(queue_resources.shortages(view, *needed)):
        return {"state": "limited"}
    return {"state": "queued", "has_worker": state == DELAYED or has_worker(view, queue, task)}


def has_worker(view: View, queue: Queue, task: Message) -> bool:
    """Return whether a worker that can take a ready task serves its queue."""
    if task.declined_by:
        return view.read_now_ms - ready_since_ms(view, task) < PICKUP_MS
    if not task.history_format and longest_running(view, queue) is not None:
        return True
    served_ms = last_served_ms(view, queue, task.history_format or 0)
    is_served = served_ms is None or view.read_now_ms - served_ms < NO_WORKER_MS
    return is_served or view.read_now_ms - ready_since_ms(view, task) < PICKUP_MS
