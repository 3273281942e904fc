"""The query that says what the unfinished tasks of a run are waiting for, as the progress of a batch shows it."""

from collections import Counter
from collections.abc import Iterator
from itertools import chain, islice

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.diagnostics.awaited import WaitReader
from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS, ready_since_ms
from runstate_statemachine.diagnostics.tasks import progress
from runstate_statemachine.diagnostics.waiters import summarize_resource
from runstate_statemachine.primitives.budgets import accounts, reservations
from runstate_statemachine.primitives.queues import resources
from runstate_statemachine.primitives.queues.activity import last_activity_ms
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DELAYED,
    HELD_IN_RUN,
    LEASED,
    PENDING_IN_RUN,
    READY,
    Message,
    bucket_key,
    effective_status,
)
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.handlers import OneRun
from runstate_statemachine.schema.errors import INSUFFICIENT_BUDGET, NOT_FOUND
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.schema.types import Response

EXAMINED_MAX = 1_000
WAITS_MAX = 3
BUSY_MS = 1_000  # an attempt that a budget refuses at its start ends sooner
ERROR_CHARACTERS = 120


class Refusal(Response, frozen=True):
    budget: str
    message: str
    key: str | UnsetType = UNSET


class FailedAttempt(Response, frozen=True):
    task_id: str
    attempt: int
    error: str


class Activity(Response, frozen=True):
    """What the unfinished tasks of a run are doing.

    `busy` counts those whose attempt has lasted at least a second. `waits` has the three most common reasons for
    waiting, each as a phrase with its count. It omits the wait for a busy worker. `refused` lists the tasks that wait
    because a budget has refused them, and `refusal` describes one of those refusals. `retrying` lists those that wait
    after any other failed attempt. `unserved` names the queues whose task has waited 30 seconds for a first worker.
    """

    busy: int
    waits: list[str]
    refused: list[str]
    retrying: list[FailedAttempt]
    unserved: list[str]
    refusal: Refusal | UnsetType = UNSET


@query("scopes.activity", "GET /scopes/{scopeId}/activity", errors=(NOT_FOUND,))
def get(view: View, request: OneRun) -> Activity:
    """Summarize up to 1,000 unfinished tasks of a run and their sub-agents, starting with the running ones."""
    examined = islice(_unfinished(view, runs.find(view, request.scope_id).id), EXAMINED_MAX)
    tasks = {message.id: message for message in examined if message.task}
    reader = WaitReader(view)
    awaited = Counter[str]()
    refusals: dict[str, Refusal] = {}
    retrying: list[FailedAttempt] = []
    unserved: set[str] = set()
    busy = 0
    for task in tasks.values():
        state = effective_status(view, task).state
        if task.lease is not None and state == LEASED and view.read_now_ms - task.lease.since_ms >= BUSY_MS:
            busy += 1
        if state == READY and _is_unserved(view, queue := view.rows(QUEUES)[task.mailbox_id], task):
            unserved.add(queue.name)
        if (refusal := _refusal(view, task, state)) is not None:
            refusals[task.task_id] = refusal
            awaited[f"money in the budget {refusal.budget!r}"] += 1
        elif state == DELAYED and task.attempt and not task.postponed:
            retrying.append(FailedAttempt(task.task_id, task.attempt, (task.error or "an error")[:ERROR_CHARACTERS]))
            awaited[f"a retry, such as after {retrying[0].error}"] += 1
        elif (what := _awaited(view, reader, task, state)) is not None:
            awaited[what] += 1
    waits = [f"{pluralize(n, 'job waits', 'jobs wait')} for {what}" for what, n in awaited.most_common(WAITS_MAX)]
    return Activity(busy, waits, list(refusals), retrying, sorted(unserved), next(iter(refusals.values()), UNSET))


def _unfinished(view: View, run_id: str) -> Iterator[Message]:
    rows = view.rows(MESSAGES)
    own = chain(rows.ordered(HELD_IN_RUN, run_id), rows.ordered(PENDING_IN_RUN, run_id))
    for message in own:
        yield message
        yield from progress.descendants(view, message)


def _is_unserved(view: View, queue: Queue, task: Message) -> bool:
    """Return whether no worker has ever defined the queue or taken its work, although one has had time to start."""
    is_new = queue.job_options is UNSET and not last_activity_ms(view, queue.id)
    return is_new and not queue.paused and view.read_now_ms - ready_since_ms(view, task) >= NO_WORKER_MS


def _refusal(view: View, task: Message, state: str) -> Refusal | None:
    """Return the refusal that has failed a delayed task's attempt, or that keeps a ready task from starting."""
    if state == DELAYED and not task.postponed and task.cause is not UNSET:
        code, budget, key, _ = task.cause
        return Refusal(budget, task.error or code, key or UNSET) if code == INSUFFICIENT_BUDGET.code else None
    if state == READY:
        needed, _ = dispatch.bucket_requirements(view.rows(QUEUES)[task.mailbox_id], bucket_key(task))
        for account_id, amount in needed.money():
            account = accounts.get(view, account_id)
            if not account.is_split and reservations.is_exhausted(view, account, amount):
                return Refusal(account.name, f"budget {account.full_name!r} has too little left to start a job")
    return None


def _awaited(view: View, reader: WaitReader, task: Message, state: str) -> str | None:
    queue = view.rows(QUEUES)[task.mailbox_id]
    if task.lease is not None and state == LEASED:
        left_ms = task.lease.deadline_ms - view.lease_now_ms - (view.read_now_ms - view.wall_now_ms)
        if left_ms < task.lease.seconds * 1000 // 2:  # a worker renews it after each third
            return "the lease of an unresponsive worker to expire"
        waiter = progress.limiting_waiter(view, task)
        return None if waiter is None else f"the limit {summarize_resource(view, waiter.kind, waiter.line).name!r}"
    if state == DELAYED:
        waits = UNSET if reader.is_full() else reader.waits_for(task)
        if waits is UNSET:
            return "the end of a pause"
        if any(wait.question_id for wait in waits.messages):
            return "the answer to a question"
        return "a message" if waits.messages else "other jobs"
    if state != READY:
        return None
    if queue.paused:
        return f"the paused queue {queue.name!r}"
    if shortage := resources.shortage(view, *dispatch.bucket_requirements(queue, bucket_key(task))):
        return f"the limit {shortage.name!r}"
    return None if progress.has_worker(view, queue, task) else f"a worker to serve the queue {queue.name!r}"
