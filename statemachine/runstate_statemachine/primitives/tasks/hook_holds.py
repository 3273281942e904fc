"""Record that a worker may still run code of a task, so that the task's failure hook waits.

A hold belongs to one delivery, and can outlast its lease. An attempt that has timed out, for example, may still be in a
step when the next one fails for good. A hold expires by itself, because its worker may die.
"""

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.primitives.queues.records import Message
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

HOLDS_MAX = 16  # that workers can add to one task


class HookHold(Record, frozen=True):
    """`token` is that of the delivery, and `until_ms` is lease time."""

    message_id: str
    token: str
    space: str
    until_ms: int


def put(context: Context, task: Message, token: str, until_ms: int) -> None:
    """Add or extend the hold of a delivery. It is never shortened."""
    earlier = context.rows(HOLDS).get((task.id, token))
    if until_ms > max(context.lease_now_ms, 0 if earlier is None else earlier.until_ms):
        context.rows(HOLDS).put(HookHold(task.id, token, task.space, until_ms))


def release(context: Context, message_id: str, token: str) -> None:
    if (message_id, token) in context.rows(HOLDS):
        context.rows(HOLDS).delete((message_id, token))


def held_until_ms(view: View, task: Message) -> int | None:
    """Return the lease time at which the last hold of a task expires, or None if it has none."""
    return max((hold.until_ms for hold in view.rows(HOLDS).ordered(OF_TASK, task.id)), default=None)


def has_room(view: View, task: Message, token: str) -> bool:
    return (task.id, token) in view.rows(HOLDS) or view.rows(HOLDS).count(OF_TASK, task.id) < HOLDS_MAX


def _expire(context: Context, hold: HookHold) -> None:
    release(context, hold.message_id, hold.token)


OF_TASK: Ordered[HookHold] = Ordered(group=lambda h: h.message_id, order=lambda h: h.token, fixed=True)
IN_SPACE: Ordered[HookHold] = Ordered(group=lambda h: h.space, order=lambda h: (h.message_id, h.token), fixed=True)

HOLDS = Table(
    "failure_hook_holds",
    HookHold,
    key=lambda h: (h.message_id, h.token),
    space=lambda h: h.space,
    indexes=(OF_TASK, IN_SPACE),
    due=(Due("hooks.expire-hold", "lease", at=lambda h: h.until_ms, run=_expire),),
)

cleanup_hooks.register_space("failure_hook_holds", cleanup_hooks.delete_step(HOLDS, IN_SPACE))
