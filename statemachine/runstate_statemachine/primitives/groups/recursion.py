"""Reject a task that would wait for a copy of itself.

Each group has its own run, so keys do not deduplicate across groups. A handler that gathers its own input, directly or
through further groups, would therefore create tasks without end instead of forming a cycle of waits.
"""

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.groups.state import BY_GATE, FINALIZED, GROUPS, Group
from runstate_statemachine.primitives.job_waits import state as job_waits
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import LEASED, UNSETTLED, Message, message_id_of
from runstate_statemachine.schema.errors import DEADLOCK, ApiError

CALLERS_MAX = 64  # examined per submission


def require_no_cycle(view: View, group: Group, key: str) -> None:
    """Raise DEADLOCK if a task that waits for the group has this key in the group's queue."""
    labels: list[str] = []
    waited_for: Group | None = group
    while waited_for and waited_for.caller_id is not UNSET and waited_for.state != FINALIZED:
        caller = view.rows(MESSAGES).get(message_id_of(waited_for.caller_id))
        if caller is None or caller.space != view.space or not _is_waiting(view, caller) or len(labels) == CALLERS_MAX:
            return
        labels.insert(0, f"job '{caller.display_name}'")
        if (caller.key, caller.mailbox_id) == (key, group.mailbox_id):
            raise ApiError(
                DEADLOCK,
                f"deadlock: {' -> '.join([*labels, labels[0]])}, where each gathers the next. Skip the inputs that "
                "were already visited, or send the jobs without waiting for them.",
                cycle=labels,
            )
        waited_for = view.rows(GROUPS).find(BY_GATE, caller.scope_id)


def _is_waiting(view: View, caller: Message) -> bool:
    return caller.state == LEASED or (caller.state in UNSETTLED and job_waits.count(view, caller.id) > 0)
