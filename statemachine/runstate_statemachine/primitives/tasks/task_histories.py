"""Link a task and its retries to their history.

Every generation names the history, but only the newest owns it. That task repeats the history's format, because the
dispatch index reads nothing but the task.
"""

from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice

from msgspec import UNSET
from msgspec.structs import replace

from runstate_statemachine.core.cluster_record import CLUSTER
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import BY_KEY, SENT, History
from runstate_statemachine.primitives.histories.state import HISTORIES
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import Message, task_id_of
from runstate_statemachine.primitives.streams import task_streams
from runstate_statemachine.schema.errors import CONFLICT, ApiError

GENERATIONS_MAX = 64  # that a request follows; a history leads straight to its owner


def generations(view: View, task: Message) -> Iterator[Message]:
    """Yield a task, and the later generations on the way to the newest that still exists. Raises CONFLICT."""
    for _ in range(GENERATIONS_MAX):
        yield task
        if task.retried_as is UNSET:
            return
        view.search()
        history = histories.find(view, task.history_id)
        next_id = task.retried_as if history is None or history.message_id == task.id else history.message_id
        if (successor := view.rows(MESSAGES).get(next_id)) is None:
            return
        task = successor
    text = (
        f"failed to find the job's newest generation: it was retried too often; repeat the request for {task.task_id}"
    )
    raise ApiError(CONFLICT, text)


def newest_generation(view: View, task: Message) -> Message:
    """Stop before the limit at which `generations` raises, because one job must not fail a list of many."""
    *_, newest = islice(generations(view, task), GENERATIONS_MAX)
    return newest


def find_or_new(context: Context, task: Message) -> History:
    """Return the history of a task that has no successor, or an empty one that is not stored yet."""
    if (found := histories.find(context, task.history_id)) is not None:
        return found
    owner = task.space, task.path[0], task.mailbox_id, task.id, task.scope_id
    return History(context.new_id("hst"), public_id(context, task), *owner)


def public_id(view: View, task: Message) -> str:
    """Return the `historyId` that a task's first record or message will get.

    Workers derive idempotency keys for other systems from it. Task IDs repeat across clusters, and an import brings
    another cluster's `originId`, so the suffix keeps two jobs from sharing those keys.
    """
    job = f"{view.rows(CLUSTER)['cluster'].cluster_id} {task.key}"
    return f"{task.origin_id or task.task_id}-{blake2b(job.encode(), digest_size=6).hexdigest()}"[-64:]


def find_key(view: View, history: History, topic: str, key: str | None) -> int:
    """Return the number of the topic's message with this key, or 0."""
    found = None if key is None else view.rows(SENT).find_key(BY_KEY, (history.id, topic, key))
    return 0 if found is None else int(found[1])


def store(context: Context, task: Message, history: History) -> Message:
    """Store a history as that of the task, and return the task's current record."""
    history = replace(history, message_id=task.id, scope_id=task.scope_id)
    if context.rows(HISTORIES).get(history.id) != history:
        context.rows(HISTORIES).put(history)
    linked = replace(task, history_id=history.id, history_format=history.format or UNSET)
    return task if linked == task else context.rows(MESSAGES).put(linked)


def inherit(context: Context, task: Message, successor: Message) -> Message:
    """Pass a task's history and stream on to its new generation, and return that task's current record."""
    task_streams.inherit(context, successor)
    history = histories.find(context, task.history_id)
    if history is not None and history.undone:
        history = histories.start_over(context, history)
    return successor if history is None else store(context, successor, history)


def rewind(context: Context, task: Message, successor: Message, from_step: int, *, created: bool) -> range:
    """Apply the `fromStep` of a retry, or check that an earlier copy of the request did. Raises CONFLICT.

    `task` is the record from before the retry. Return the numbers that this call has discarded.
    """
    history, first = histories.find(context, task.history_id), max(from_step, 1)
    last = 0 if history is None else history.last_record
    failed = f"failed to retry job {task.task_id} from step {from_step}"
    if first > max(last, 1):
        cause = f"the last record of its history is {last}" if last else "it has no recorded steps"
        raise ApiError(CONFLICT, f"{failed}: {cause}; choose a step that `runstate explain` lists, or omit the step")
    if history is not None and task.retried_as is UNSET and history.message_id == successor.id:
        store(context, successor, replace(histories.rewind(context, history, first), rewound=(task.id, first)))
        return range(first, last + 1)
    if successor.retry_of != task.id or (history is not None and history.rewound != (task.id, first)):
        other = task_id_of(successor.retry_of) if created and successor.retry_of else successor.task_id
        raise ApiError(
            CONFLICT,
            f"{failed}: job {other} takes its place; retry that job from a step once it has failed or was cancelled",
        )
    return range(0)
