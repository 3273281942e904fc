"""The task that a timer submits when it is a queue's schedule.

The task's key contains the scheduled time in UTC, so no time is submitted twice, even by a schedule that was created
again in another time zone.
"""

from hashlib import blake2b

import msgspec
from msgspec import UNSET, Raw, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import request_decoder
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import BY_KEY, Message
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.tasks import submission
from runstate_statemachine.primitives.tasks.submission import NewRunTask
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.tenancy import spaces


class ScheduledTask(Record, frozen=True):
    """What a schedule submits, and how its last submission went.

    Attributes:
        template: A `NewTask` as JSON, whose key lacks the time. It names its resources, which may be created again.
        last_key: The key of the last task, which a retry of that task keeps.
        error_code: Why the submission for the current time was rejected, or "".
        retry_at_ms: The wall time at which that submission is tried again.
        offset_ms: The UTC offset of the schedule's time zone at the current time, unless it is zero.
    """

    mailbox_id: str
    template: bytes
    ttl_ms: int | None
    last_key: str = ""
    error_code: str = ""
    retry_at_ms: int = 0
    offset_ms: int | UnsetType = UNSET

    @property
    def new_task(self) -> NewRunTask:
        decoded: NewRunTask = request_decoder(NewRunTask)(self.template)
        return replace(decoded, ttl_ms=self.ttl_ms)


def key_prefix(queue: Queue, name: str) -> str:
    """Return the start of a schedule's task keys. The names are hashed, because together they can exceed a key."""
    return f"schedule:{blake2b(msgspec.json.encode([queue.name, name]), digest_size=12).hexdigest()}:"


def last_id(view: View, scope_id: str, scheduled: ScheduledTask) -> str | None:
    """Return the message ID of a schedule's last task, unless it has been purged."""
    found: str | None = view.rows(MESSAGES).find_key(BY_KEY, (scope_id, scheduled.last_key))
    return found


def submit(scope_id: str, scheduled: ScheduledTask, context: Context, at_ms: int) -> Message:
    """Submit the task for a scheduled time to an active run. Raises the errors of `tasks.submit`."""
    new = scheduled.new_task
    new = replace(new, task_key=new.task_key + time_text(at_ms))
    if new.input is UNSET:
        time = _local_text(at_ms, scheduled.offset_ms or 0)
        new = replace(new, input=Raw(f'"{time}"'), label=new.label or time)
    if (existing := context.rows(MESSAGES).find(BY_KEY, (scope_id, new.task_key))) is not None:
        return existing
    if (full := spaces.full_error(context)) is not None:
        raise full
    run, queue = context.rows(RUNS)[scope_id], context.rows(QUEUES)[scheduled.mailbox_id]
    return submission.submit(context, run, queue, new)


def _local_text(at_ms: int, offset_ms: int) -> str:
    """Format a time as RFC 3339, whose offsets have whole minutes."""
    minutes = offset_ms // 60_000
    local = time_text(at_ms + minutes * 60_000)
    if not minutes:
        return local
    sign = "+" if minutes > 0 else "-"
    return f"{local.removesuffix('Z')}{sign}{abs(minutes) // 60:02d}:{abs(minutes) % 60:02d}"
