"""The queue record and its settings. The HTTP API calls a queue a mailbox.

A queue belongs to a space and holds messages and tasks (see `records`). Settings can be declared after the queue is
created. An undeclared setting has its default value until the first declaration, and after that only an explicit update
changes it. The mode never changes.

A paused queue accepts work and lets running deliveries finish, but starts none. Deadlines and delays keep running.
"""

from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, ResourceRequirements
from runstate_statemachine.schema.errors import NOT_FOUND, RESOURCE_EXHAUSTED, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import NAME_LENGTH_MAX, Record
from runstate_statemachine.store.tables import Ordered, Table, Topic, Unique

WORK = "WORK"
INBOX = "INBOX"
NO_HOOK = "NONE"  # the values of `on_failure`
NOTIFY = "NOTIFY"
UNDO = "UNDO"
HOOK_SUFFIX = ".on_failure"  # of the name of a hook's queue
ATTEMPTS_DEFAULT = 5
QUEUES_MAX = 10_000  # per space; the list is not paginated

KeyedBy: TypeAlias = Literal["INPUT", "SEND", "CALLER"]
PerPartition: TypeAlias = Annotated[int, Meta(ge=1, le=1_000_000)]

event_types(
    mailbox_created="a queue was created",
    mailbox_changed="a queue setting was declared for the first time or updated",
    mailbox_paused="a queue was paused; it accepts messages and tasks, but delivers none",
    mailbox_resumed="a paused queue was resumed",
)


class Settings(Record, frozen=True):
    """The declared settings of a queue. None means undeclared.

    Attributes:
        backlog_limit: Maximum number of unsettled messages and tasks.
        max_attempts: Maximum number of deliveries of each message.
        retry_delay_seconds: Backoff after the first failed attempt. It doubles with each further attempt.
        dead_letter: Whether failed plain messages are kept as dead letters.
        needs: Resource requirements of tasks that have none of their own.
        on_failure: The kind of its failure hook. UNSET means undeclared.
    """

    backlog_limit: int | None = None
    max_attempts: int | None = None
    retry_delay_seconds: int | None = None
    dead_letter: bool | None = None
    needs: ResourceRequirements | None = None
    on_failure: str | UnsetType = UNSET


class JobOptions(Record, frozen=True):
    """How a queue's workers define its tasks, for producers that lack that definition."""

    keyed_by: KeyedBy
    partitioned: bool
    ttl_ms: int | None
    per_partition: int | None


class Queue(Record, frozen=True):
    """A named queue. `mode` is WORK (competing consumers) or INBOX (strict FIFO, one message at a time per run)."""

    id: str
    space: str
    name: str
    mode: str
    settings: Settings
    created_at_ms: int
    paused_at_ms: int | UnsetType = UNSET  # wall time
    hook_id: str | UnsetType = UNSET  # the queue of its failure hook, while it has one
    job_options: JobOptions | UnsetType = UNSET  # of the last worker that has stated them

    @property
    def paused(self) -> bool:
        return self.paused_at_ms is not UNSET

    @property
    def max_attempts(self) -> int:
        return self.settings.max_attempts or ATTEMPTS_DEFAULT

    @property
    def retry_delay_seconds(self) -> int:
        return self.settings.retry_delay_seconds or 0

    @property
    def keeps_dead_letters(self) -> bool:
        return self.settings.dead_letter is not False

    @property
    def needs(self) -> ResourceRequirements:
        return self.settings.needs or NO_REQUIREMENTS

    @property
    def on_failure(self) -> str:
        return self.settings.on_failure or NO_HOOK


# ---------------------------------------------------------------------- changes


def create(context: Context, name: str, mode: str, settings: Settings) -> Queue:
    """Create a queue. The name must be unused in the space. Raises RESOURCE_EXHAUSTED."""
    rows = context.rows(QUEUES)
    hook_id = _hook_id(context, name, settings)
    if rows.count(IN_SPACE, context.space) >= QUEUES_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED,
            f"failed to create queue {name!r}: the space has reached the limit of {QUEUES_MAX} queues",
        )
    queue = rows.put(
        Queue(context.new_id("mbx"), context.space, name, mode, settings, context.wall_now_ms, hook_id=hook_id)
    )
    context.emit("mailbox.created", ("mailbox", queue.id), name=name, mode=mode, **event_fields(settings))
    return queue


def change(context: Context, queue: Queue, settings: Settings) -> Queue:
    """Replace the settings of a queue. Raises RESOURCE_EXHAUSTED or VALIDATION_FAILED for a new hook."""
    hook_id = _hook_id(context, queue.name, settings)
    changed = context.rows(QUEUES).put(msgspec.structs.replace(queue, settings=settings, hook_id=hook_id))
    context.emit("mailbox.changed", ("mailbox", queue.id), name=queue.name, **event_fields(settings))
    if changed.needs != queue.needs:
        for budget_id, _ in queue.needs.budgets:
            budgets.wake_tasks(context, budget_id)
    return changed


def _hook_id(context: Context, name: str, settings: Settings) -> str | UnsetType:
    """Return the ID of the hook's queue if the settings have a hook, and create that queue if necessary."""
    if settings.on_failure not in (NOTIFY, UNDO):
        return UNSET
    if len(name + HOOK_SUFFIX) > NAME_LENGTH_MAX:
        longest = NAME_LENGTH_MAX - len(HOOK_SUFFIX)
        raise ApiError(VALIDATION_FAILED, f"onFailure: the queue's name must have at most {longest} characters")
    return (find_by_name(context, name + HOOK_SUFFIX) or create(context, name + HOOK_SUFFIX, WORK, Settings())).id


def set_paused(context: Context, queue: Queue, *, paused: bool) -> Queue:
    """Pause or resume a queue, unless it is already in that state."""
    if queue.paused == paused:
        return queue
    context.emit("mailbox.paused" if paused else "mailbox.resumed", ("mailbox", queue.id), name=queue.name)
    return context.rows(QUEUES).put(
        msgspec.structs.replace(queue, paused_at_ms=context.wall_now_ms if paused else UNSET)
    )


# ---------------------------------------------------------------------- lookups


def find(view: View, mailbox_id: str) -> Queue:
    """Return the queue with this ID in the request's space. Raises NOT_FOUND."""
    queue = view.rows(QUEUES).get(mailbox_id)
    if queue is None or queue.space != view.space:
        raise ApiError(NOT_FOUND, f"queue {mailbox_id!r} not found in this space")
    return queue


def find_by_name(view: View, name: str) -> Queue | None:
    """Return the queue with this name in the request's space, or None."""
    return view.rows(QUEUES).find(BY_NAME, (view.space, name))


def topic(mailbox_id: str) -> Topic:
    """Return the topic that is notified when the queue is updated, paused or resumed."""
    return (QUEUES.name, mailbox_id)


def event_fields(settings: Settings) -> dict[str, Any]:
    """Return the declared settings as fields of an event payload."""
    fields = {
        "backlogLimit": settings.backlog_limit,
        "maxAttempts": settings.max_attempts,
        "retryDelaySeconds": settings.retry_delay_seconds,
        "deadLetter": settings.dead_letter,
        "hasRequirements": None if settings.needs is None else settings.needs != NO_REQUIREMENTS,
        "onFailure": settings.on_failure or None,
    }
    return {name: value for name, value in fields.items() if value is not None}


# ---------------------------------------------------------------------- table

BY_NAME: Unique[Queue] = Unique(by=lambda m: (m.space, m.name))
IN_SPACE: Ordered[Queue] = Ordered(group=lambda m: m.space, order=lambda m: m.id)

QUEUES = Table(
    "mailboxes",
    Queue,
    key=lambda m: m.id,
    space=lambda m: m.space,
    weight=lambda m: 512 + len(m.name),
    indexes=(BY_NAME, IN_SPACE),
)

cleanup_hooks.register_space("mailboxes", remove=cleanup_hooks.delete_step(QUEUES, IN_SPACE))
