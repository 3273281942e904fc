"""API operations that create, declare, update, pause, resume and read queues.

A queue's name is unique in its space. Creating an existing queue checks the given settings against its current values.
Declaring is more lenient: an undeclared setting takes the first declared value, so a producer can start before the
worker that knows the settings. The mode is fixed at creation.
"""

from operator import itemgetter
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import OPERATIONS, Audit, Permission, operation, query
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.counts import counts
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.requirements import LATER_FIELDS, Requirements, RequirementsView
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS
from runstate_statemachine.primitives.queues.state import (
    INBOX,
    QUEUES,
    WORK,
    JobOptions,
    KeyedBy,
    PerPartition,
    Queue,
    Settings,
)
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import COUNT_MAX, Id, Name, Request, Response, TtlMs, time_text
from runstate_statemachine.tenancy.authorization import authenticate

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

Mode: TypeAlias = Annotated[str, Meta(min_length=1, max_length=16)]
BacklogLimit: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
MaxAttempts: TypeAlias = Annotated[int, Meta(ge=1, le=1000)]
RetryDelaySeconds: TypeAlias = Annotated[int, Meta(ge=0, le=86_400)]
OnFailure: TypeAlias = Literal["NONE", "NOTIFY", "UNDO"]

_LATER_FIELDS = LATER_FIELDS | {"on_failure": 8}

SETTINGS = {  # attribute to JSON name, in the order in which conflicts are reported
    "backlog_limit": "backlogLimit",
    "max_attempts": "maxAttempts",
    "retry_delay_seconds": "retryDelaySeconds",
    "dead_letter": "deadLetter",
    "needs": "requirements",
    "on_failure": "onFailure",
}


class CreateQueue(Request, frozen=True):
    """Request to create a queue. `Settings` describes the settings. The mode of a new queue defaults to WORK."""

    name: Name
    mode: Mode | None = None
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None
    on_failure: OnFailure | None = None


class DeclareQueue(Request, frozen=True):
    """Request to declare a queue. Omitted settings stay undeclared. `mode` is ignored if the queue exists."""

    name: Name
    mode: Mode | None = None
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None
    on_failure: OnFailure | None = None
    accept_earlier: bool = False


class ChangeQueue(Request, frozen=True):
    """Request to update a queue. Omitted settings are unchanged. Empty `requirements` clear that setting."""

    mailbox_id: Id
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None
    on_failure: OnFailure | None = None


class SetJobOptions(Request, frozen=True):
    mailbox_id: Id
    keyed_by: KeyedBy
    partitioned: bool = False
    ttl_ms: TtlMs | None = None
    per_partition: PerPartition | None = None


class GetQueue(Request, frozen=True):
    mailbox_id: Id


class PauseQueue(Request, frozen=True):
    mailbox_id: Id


class ResumeQueue(Request, frozen=True):
    mailbox_id: Id


class ListQueues(Request, frozen=True):
    pass


class JobOptionsView(Response, frozen=True):
    """How a queue's workers define its tasks.

    `keyedBy` says whether a task's key is a hash of its INPUT, is new for each SEND, or comes from the CALLER's code.
    """

    keyed_by: KeyedBy
    partitioned: bool
    ttl_ms: int | None
    per_partition: int | None


class MailboxSettings(Response, frozen=True):
    """A queue and its settings.

    `backlogLimit` is null if there is no limit. `requirements` apply to tasks that have none of their own, and are null
    if the queue has none. `paused` may be absent if it is false. `onFailure` and `jobOptions` are absent unless they
    have been declared.
    """

    id: str
    name: str
    mode: str
    backlog_limit: int | None
    max_attempts: int
    retry_delay_seconds: int
    dead_letter: bool
    requirements: RequirementsView | None
    created_at: str
    paused: bool | UnsetType = UNSET
    on_failure: str | UnsetType = UNSET
    job_options: JobOptionsView | UnsetType = UNSET


class MailboxView(MailboxSettings, frozen=True, kw_only=True):
    """A queue with its settings and message counts.

    `ready` counts messages that can be delivered, `delayed` those that become ready later, `leased` those that a worker
    holds, and `dead` the dead letters.
    """

    ready: int
    delayed: int
    leased: int
    dead: int


class MailboxList(Response, frozen=True):
    mailboxes: list[MailboxSettings]


# ---------------------------------------------------------------------- settings


@operation(
    "mailboxes.create",
    "POST /mailboxes",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(CONFLICT, NOT_FOUND),
    events=("mailbox.created",),
    later_fields=_LATER_FIELDS,
)
def create(context: Context, request: CreateQueue) -> MailboxSettings:
    """Create a queue.

    If the name exists and the given settings match, the response is the existing queue. Otherwise the request fails
    with CONFLICT. It fails with NOT_FOUND if `requirements` names an unknown resource.

    `mode` is WORK (competing consumers, the default) or INBOX (strict FIFO, one message at a time in each run).
    `backlogLimit` limits the number of unsettled messages and tasks. `maxAttempts` limits the deliveries of each
    (default 5). `retryDelaySeconds` is the backoff after the first failed attempt, and doubles with each further one
    (default 0). `deadLetter` keeps failed messages as dead letters (default true). `requirements` apply to tasks that
    have none of their own.

    With an `onFailure` of NOTIFY or UNDO, the queue `<name>.on_failure` gets a job for each task that fails, expires or
    is cancelled. That queue is created if necessary, and its jobs are in the run `runstate.hooks`. With UNDO, the task
    cannot be retried until that job has ended, and then starts from its first step.
    """
    mode, wanted = _mode(request.mode), _requested_settings(context, request)
    found = queues.find_by_name(context, request.name)
    if found is None:
        return _create_queue(context, request.name, mode, wanted)
    differing = _differences(found, wanted)
    if request.mode is not None and mode != found.mode:
        differing = {"mode": (found.mode, mode), **differing}
    _require_same(found, differing, _earlier(context, found, wanted))
    return _settings(context, found)


def _may_configure(view: View) -> bool:
    key = authenticate(view, OPERATIONS["mailboxes.declare"])
    return key is None or not CONFIGURE.isdisjoint(key.permissions)


def _lookup_declared(view: View, request: DeclareQueue) -> MailboxSettings | None:
    _mode(request.mode)
    found = queues.find_by_name(view, request.name)
    if found is None:
        return None
    wanted = _declared_settings(view, found, request)
    undeclared = [name for name in wanted if getattr(found.settings, name) in (None, UNSET)]
    declared = {name: wanted[name] for name in wanted if name not in undeclared}
    _require_same(found, _differences(found, declared), _earlier(view, found, declared))
    # Exact amounts replace their rounded form. A key that may not configure keeps working with the rounded one.
    refined = "needs" in wanted and wanted["needs"].refines(found.needs) and _may_configure(view)
    return None if undeclared or refined else _settings(view, found)


@operation(
    "mailboxes.declare",
    "PUT /mailboxes/by-name/{name}",
    permissions=CONFIGURE,
    idempotent=True,
    lookup=_lookup_declared,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(CONFLICT, NOT_FOUND),
    events=("mailbox.created", "mailbox.changed"),
    later_fields=_LATER_FIELDS | settings_history.LATER_FIELDS,
)
def declare(context: Context, request: DeclareQueue) -> MailboxSettings:
    """Get a queue by name, creating it if necessary.

    All settings are optional. A setting that has not been declared before takes the given value. Fails with CONFLICT if
    a setting was declared with a different value. `mode` is ignored if the queue exists.

    With `acceptEarlier`, settings that an update has replaced are accepted too, and the response has the current ones.
    Without it, that CONFLICT has `earlier: true` in its details.
    """
    found = queues.find_by_name(context, request.name)
    if found is None:
        return _create_queue(context, request.name, _mode(request.mode), _requested_settings(context, request))
    wanted = _declared_settings(context, found, request)
    if "needs" in wanted and found.needs.refines(wanted["needs"]):
        del wanted["needs"]
    return _settings(context, queues.change(context, found, msgspec.structs.replace(found.settings, **wanted)))


@operation(
    "mailboxes.change",
    "PATCH /mailboxes/{mailboxId}",
    permissions=CONFIGURE,
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("mailbox.changed", "mailbox.created"),
    later_fields=_LATER_FIELDS,
)
def change(context: Context, request: ChangeQueue) -> MailboxSettings:
    """Update the settings of a queue.

    Omitted settings are unchanged. The new settings also apply to messages that are already in the queue.
    """
    queue = queues.find(context, request.mailbox_id)
    settings = msgspec.structs.replace(queue.settings, **_requested_settings(context, request))
    if settings == queue.settings:
        return _settings(context, queue)
    changed = queues.change(context, queue, settings)
    after = _effective_settings(changed)
    for name, value in _effective_settings(queue).items():
        if value != after[name]:
            settings_history.remember(context, queue.id, name, _as_change(context, name, value))
    return _settings(context, changed)


def _job_options(request: SetJobOptions) -> JobOptions:
    if request.per_partition is not None and not request.partitioned:
        raise ApiError(VALIDATION_FAILED, "perPartition: requires partitioned")
    return JobOptions(request.keyed_by, request.partitioned, request.ttl_ms, request.per_partition)


def _lookup_job_options(view: View, request: SetJobOptions) -> MailboxSettings | None:
    queue = queues.find(view, request.mailbox_id)
    return _settings(view, queue) if queue.job_options == _job_options(request) else None


@operation(
    "mailboxes.set-job-options",
    "PUT /mailboxes/{mailboxId}/job-options",
    idempotent=True,
    lookup=_lookup_job_options,
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    since=9,
)
def set_job_options(context: Context, request: SetJobOptions) -> MailboxSettings:
    """Store how a queue's workers define its tasks. Each worker calls this at its start, and the last call applies.

    A task that is submitted with `keyedBy` gets this `ttlMs` and `perPartition`, unless it has its own. Its submission
    fails with CONFLICT if its `keyedBy` is neither this one nor CALLER, or if the queue is `partitioned` and the task
    has no partition. Other tasks are unaffected.
    """
    queue = msgspec.structs.replace(queues.find(context, request.mailbox_id), job_options=_job_options(request))
    return _settings(context, context.rows(QUEUES).put(queue))


@operation(
    "mailboxes.pause",
    "POST /mailboxes/{mailboxId}/pause",
    permissions=CONFIGURE,
    urgent=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("mailbox.paused",),
    since=2,
)
def pause(context: Context, request: PauseQueue) -> MailboxSettings:
    """Stop delivering from a queue, in all runs.

    The queue still accepts messages and tasks, and running deliveries can finish. Deadlines still apply.
    """
    return _settings(context, queues.set_paused(context, queues.find(context, request.mailbox_id), paused=True))


@operation(
    "mailboxes.resume",
    "POST /mailboxes/{mailboxId}/resume",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("mailbox.resumed",),
    since=2,
)
def resume(context: Context, request: ResumeQueue) -> MailboxSettings:
    """Resume a paused queue. Workers that are waiting receive its messages and tasks at once."""
    queue = queues.set_paused(context, queues.find(context, request.mailbox_id), paused=False)
    return msgspec.structs.replace(_settings(context, queue), paused=False)


def _mode(given: str | None) -> str:
    """Normalize a queue mode. Raises VALIDATION_FAILED."""
    # Convert case on bytes, so that the result does not depend on the Python version's Unicode tables.
    mode = WORK if given is None else given.encode("ascii", "replace").upper().decode("ascii")
    if mode not in (WORK, INBOX):
        raise ApiError(VALIDATION_FAILED, f"mode: must be {WORK} or {INBOX}")
    return mode


def _requested_settings(view: View, request: CreateQueue | DeclareQueue | ChangeQueue) -> dict[str, Any]:
    """Return the settings given in a request, in stored form. Raises NOT_FOUND or VALIDATION_FAILED."""
    wanted = {
        "backlog_limit": request.backlog_limit,
        "max_attempts": request.max_attempts,
        "retry_delay_seconds": request.retry_delay_seconds,
        "dead_letter": request.dead_letter,
        "needs": None if request.requirements is None else requirements.resolve(view, request.requirements),
        "on_failure": request.on_failure,
    }
    return {name: value for name, value in wanted.items() if value is not None}


def _declared_settings(view: View, queue: Queue, request: DeclareQueue) -> dict[str, Any]:
    """Return the requested settings, without the earlier values that the request accepts as replaced."""
    wanted = _requested_settings(view, request)
    replaced = _earlier(view, queue, wanted) if request.accept_earlier else []
    return {name: value for name, value in wanted.items() if SETTINGS[name] not in replaced}


def _earlier(view: View, queue: Queue, wanted: dict[str, Any]) -> list[str]:
    """Return the JSON names of the wanted settings that differ from the queue's, but that it had before an update."""
    differing = _differences(queue, wanted)
    return [SETTINGS[name] for name in wanted if SETTINGS[name] in differing and _had(view, queue, name, wanted[name])]


def _had(view: View, queue: Queue, name: str, value: Any) -> bool:
    wanted = _as_change(view, name, value)
    return any(
        one == wanted or (name == "needs" and (_rounded(one) == wanted or one == _rounded(wanted)))
        for one in settings_history.earlier_values(view, queue.id, name)
    )


def _as_change(view: View, name: str, value: Any) -> dict[str, Any]:
    """Return a setting as a request field. Requirements are by name, so they match a resource that is created again."""
    if name == "needs":
        named = msgspec.to_builtins(requirements.requirements_view(view, value))
        value = {kind: sorted(needed, key=itemgetter("name")) for kind, needed in named.items()}
    return {SETTINGS[name]: value}


def _rounded(change: dict[str, Any]) -> dict[str, Any]:
    """Return a change of requirements as a client without exact amounts declares it."""
    required = change["requirements"]
    budgets = [{"name": one["name"], "reserveMinor": one["reserveMinor"]} for one in required["budgets"]]
    return {"requirements": {**required, "budgets": budgets}}


def _effective_settings(queue: Queue) -> dict[str, Any]:
    return {
        "backlog_limit": queue.settings.backlog_limit,
        "max_attempts": queue.max_attempts,
        "retry_delay_seconds": queue.retry_delay_seconds,
        "dead_letter": queue.keeps_dead_letters,
        "needs": queue.needs,
        "on_failure": queue.on_failure,
    }


def _differences(queue: Queue, wanted: dict[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Return (current, requested) for each setting that differs, keyed by its JSON name."""
    has = _effective_settings(queue)
    if "needs" in wanted and (wanted["needs"].refines(queue.needs) or queue.needs.refines(wanted["needs"])):
        has["needs"] = wanted["needs"]
    return {
        SETTINGS[name]: (has[name], wanted[name]) for name in SETTINGS if name in wanted and wanted[name] != has[name]
    }


def _require_same(queue: Queue, differing: dict[str, tuple[Any, Any]], earlier: list[str]) -> None:
    if differing:
        remedy = f"omit them or update the queue with PATCH /mailboxes/{queue.id}"
        if "mode" in differing:
            remedy = "the mode cannot be changed, so use another name"
        details = ", ".join(
            "requirements differ"
            if name == "requirements"
            else f"{name} is {_format_value(has)}, not {_format_value(wanted)}"
            for name, (has, wanted) in differing.items()
        )
        text = f"queue {queue.name!r} already exists with different settings: {details}; {remedy}"
        raise settings_history.conflict(text, list(differing), earlier=all(name in earlier for name in differing))


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _create_queue(context: Context, name: str, mode: str, wanted: dict[str, Any]) -> MailboxSettings:
    made = queues.create(context, name, mode, Settings(**wanted))
    context.mark_created()
    return _settings(context, made)


# ---------------------------------------------------------------------- queries


@query("mailboxes.list", "GET /mailboxes")
def list_all(view: View, request: ListQueues) -> MailboxList:
    """List all queues, oldest first.

    The list is not paginated. A space has at most 10,000 queues.
    """
    return MailboxList([_settings(view, one) for one in view.rows(QUEUES).ordered(queues.IN_SPACE, view.space)])


@query("mailboxes.get", "GET /mailboxes/{mailboxId}", errors=(NOT_FOUND,))
def get(view: View, request: GetQueue) -> MailboxView:
    """Get a queue with its message counts."""
    queue = queues.find(view, request.mailbox_id)
    now = counts(view, queue)
    settings = msgspec.structs.asdict(_settings(view, queue))
    return MailboxView(**settings, ready=now.ready, delayed=now.delayed, leased=now.leased, dead=now.dead)


def _settings(view: View, queue: Queue) -> MailboxSettings:
    stored = queue.job_options
    return MailboxSettings(
        id=queue.id,
        name=queue.name,
        mode=queue.mode,
        backlog_limit=queue.settings.backlog_limit,
        max_attempts=queue.max_attempts,
        retry_delay_seconds=queue.retry_delay_seconds,
        dead_letter=queue.keeps_dead_letters,
        requirements=None if queue.needs == NO_REQUIREMENTS else requirements.requirements_view(view, queue.needs),
        created_at=time_text(queue.created_at_ms),
        paused=queue.paused or UNSET,
        on_failure=queue.settings.on_failure,
        job_options=UNSET if stored is UNSET else JobOptionsView(**msgspec.structs.asdict(stored)),
    )
