"""The API operation that gives a queue's declined tasks back to every build."""

from runstate_statemachine.core import steps
from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.primitives.queues import builds
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.dead_letters import BATCH_MAX, ManyChanged
from runstate_statemachine.primitives.queues.records import DECLINED_IN_QUEUE
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import Cursor, Id, Request
from runstate_statemachine.store.pagination import encode_cursor, page


class WakeDeclined(Request, frozen=True):
    mailbox_id: Id
    cursor: Cursor | None = None


@operation(
    "tasks.wake-declined",
    "POST /mailboxes/{mailboxId}/declined/wake",
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("task.woken",),
    since=8,
)
def wake_declined(context: Context, request: WakeDeclined) -> ManyChanged:
    """Let every build take up to 100 of a queue's declined tasks again. One that has paused since then stays paused.

    To continue, repeat the request with `cursor` set to `nextCursor`.
    """
    queue = queues.find(context, request.mailbox_id)
    rows = context.rows(MESSAGES)
    found, cursor = page(
        rows, DECLINED_IN_QUEUE, queue.id, BATCH_MAX, request.cursor, by_size=False, on_row=context.search
    )
    changed = 0
    for task in steps.bounded(context, found):
        builds.give_back(context, rows[task.id])  # which an earlier task may have made the head of its partition
        changed += 1
    if changed < len(found):
        cursor = encode_cursor(DECLINED_IN_QUEUE.order(found[changed - 1]))
    return ManyChanged(changed, 0, cursor)
