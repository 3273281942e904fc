"""The calls of the API on mailboxes themselves: create, declare by name, change, and look. What lies in one is for
`message_calls`, what lies dead in one for `dead_letters`.

A mailbox's name is its identity in the space. Creating one that exists checks the settings that are given. Declaring
one is more patient: a setting that nobody has declared yet takes the first declaration, so that whoever only sends may
come before whoever knows the settings. The mode is fixed when the mailbox is created.
"""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import OPERATIONS, Permission, operation, query
from runstate_statemachine.primitives.queues import requirements
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.counts import counts
from runstate_statemachine.primitives.queues.requirements import LATER_FIELDS, Requirements, RequirementsView
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS
from runstate_statemachine.primitives.queues.state import INBOX, QUEUES, WORK, Queue, Settings
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import COUNT_MAX, Id, Name, Request, Response, time_text
from runstate_statemachine.tenancy.authorization import authenticate

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

Mode: TypeAlias = Annotated[str, Meta(min_length=1, max_length=16)]
BacklogLimit: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
MaxAttempts: TypeAlias = Annotated[int, Meta(ge=1, le=1000)]
RetryDelaySeconds: TypeAlias = Annotated[int, Meta(ge=0, le=86_400)]

SETTINGS = {  # attribute to name on the wire, in the order in which they are told
    "backlog_limit": "backlogLimit",
    "max_attempts": "maxAttempts",
    "retry_delay_seconds": "retryDelaySeconds",
    "dead_letter": "deadLetter",
    "needs": "requirements",
}


class CreateQueue(Request, frozen=True):
    """mode: WORK (competing consumers) for a new one when absent, or INBOX (strictly one after the other in each run).
    backlog_limit: how many unsettled messages and tasks it takes. max_attempts: deliveries of each, 5 by default.
    retry_delay_seconds: from a failed first attempt to the next, doubled with each; 0 by default. dead_letter: whether
    plain messages that could not be handled are kept; true by default. requirements: of tasks that bring none.
    """

    name: Name
    mode: Mode | None = None
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None


class DeclareQueue(Request, frozen=True):
    """What is absent is not declared. mode: of a new one; of one that exists it is not looked at."""

    name: Name
    mode: Mode | None = None
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None


class ChangeQueue(Request, frozen=True):
    """What is absent stays. requirements: without any, tasks that bring none need nothing."""

    mailbox_id: Id
    backlog_limit: BacklogLimit | None = None
    max_attempts: MaxAttempts | None = None
    retry_delay_seconds: RetryDelaySeconds | None = None
    dead_letter: bool | None = None
    requirements: Requirements | None = None


class GetQueue(Request, frozen=True):
    mailbox_id: Id


class ListQueues(Request, frozen=True):
    pass


class MailboxSettings(Response, frozen=True):
    """backlog_limit: null for none. requirements: null if nothing is required of tasks that bring none."""

    id: str
    name: str
    mode: str
    backlog_limit: int | None
    max_attempts: int
    retry_delay_seconds: int
    dead_letter: bool
    requirements: RequirementsView | None
    created_at: str


class MailboxView(MailboxSettings, frozen=True):
    """ready: may be handed out. delayed: will be ready by itself. leased: somebody works on it. dead: plain messages
    that could not be handled and are kept.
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
    audited=True,
    errors=(CONFLICT, NOT_FOUND),
    events=("mailbox.created",),
    later_fields=LATER_FIELDS,
)
def create(context: Context, request: CreateQueue) -> MailboxSettings:
    """Create a mailbox. One that has the name already is answered if the settings given are its own, else CONFLICT.

    NOT_FOUND: `requirements` names what the space does not have.
    """
    mode, wanted = _mode(request.mode), _requested_settings(context, request)
    found = queues.find_by_name(context, request.name)
    if found is None:
        return _create_queue(context, request.name, mode, wanted)
    differing = _differences(found, wanted)
    if request.mode is not None and mode != found.mode:
        differing = {"mode": (found.mode, mode), **differing}
    _require_same(found, differing)
    return _settings(context, found)


def _may_configure(view: View) -> bool:
    key = authenticate(view, OPERATIONS["mailboxes.declare"])
    return key is None or not CONFIGURE.isdisjoint(key.permissions)


def _lookup_declared(view: View, request: DeclareQueue) -> MailboxSettings | None:
    _mode(request.mode)
    found = queues.find_by_name(view, request.name)
    if found is None:
        return None
    wanted = _requested_settings(view, request)
    undeclared = [name for name in wanted if getattr(found.settings, name) is None]
    _require_same(found, _differences(found, {name: wanted[name] for name in wanted if name not in undeclared}))
    # Exact amounts replace their rounded form. A key that may not configure keeps working with the rounded one.
    refined = "needs" in wanted and wanted["needs"].refines(found.needs) and _may_configure(view)
    return None if undeclared or refined else _settings(view, found)


@operation(
    "mailboxes.declare",
    "PUT /mailboxes/by-name/{name}",
    permissions=CONFIGURE,
    audited=True,
    repeatable=True,
    lookup=_lookup_declared,
    errors=(CONFLICT, NOT_FOUND),
    events=("mailbox.created", "mailbox.changed"),
    later_fields=LATER_FIELDS,
)
def declare(context: Context, request: DeclareQueue) -> MailboxSettings:
    """Find a mailbox by its name and check the settings given, or create it, also without any.

    A setting that nobody has declared yet is declared by this. CONFLICT: it was declared otherwise.
    """
    wanted = _requested_settings(context, request)
    found = queues.find_by_name(context, request.name)
    if found is None:
        return _create_queue(context, request.name, _mode(request.mode), wanted)
    if "needs" in wanted and found.needs.refines(wanted["needs"]):
        del wanted["needs"]
    return _settings(context, queues.change(context, found, msgspec.structs.replace(found.settings, **wanted)))


@operation(
    "mailboxes.change",
    "PATCH /mailboxes/{mailboxId}",
    permissions=CONFIGURE,
    audited=True,
    errors=(NOT_FOUND,),
    events=("mailbox.changed",),
    later_fields=LATER_FIELDS,
)
def change(context: Context, request: ChangeQueue) -> MailboxSettings:
    """Change settings of a mailbox on purpose. What lies in it already goes by them from now on."""
    mailbox = queues.find(context, request.mailbox_id)
    settings = msgspec.structs.replace(mailbox.settings, **_requested_settings(context, request))
    return _settings(context, mailbox if settings == mailbox.settings else queues.change(context, mailbox, settings))


def _mode(given: str | None) -> str:
    """The mode that is meant. Raises VALIDATION_FAILED."""
    # As bytes, for only those are of ASCII in every release of the tables.
    mode = WORK if given is None else given.encode("ascii", "replace").upper().decode("ascii")
    if mode not in (WORK, INBOX):
        raise ApiError(VALIDATION_FAILED, f"mode: must be {WORK} or {INBOX}")
    return mode


def _requested_settings(view: View, request: CreateQueue | DeclareQueue | ChangeQueue) -> dict[str, Any]:
    """The settings that are given, as a mailbox keeps them. Raises NOT_FOUND or VALIDATION_FAILED."""
    wanted = {
        "backlog_limit": request.backlog_limit,
        "max_attempts": request.max_attempts,
        "retry_delay_seconds": request.retry_delay_seconds,
        "dead_letter": request.dead_letter,
        "needs": None if request.requirements is None else requirements.resolve(view, request.requirements),
    }
    return {name: value for name, value in wanted.items() if value is not None}


def _differences(mailbox: Queue, wanted: dict[str, Any]) -> dict[str, tuple[Any, Any]]:
    """What is otherwise than wanted: name on the wire to how it is and how it is wanted."""
    has = {
        "backlog_limit": mailbox.settings.backlog_limit,
        "max_attempts": mailbox.max_attempts,
        "retry_delay_seconds": mailbox.retry_delay_seconds,
        "dead_letter": mailbox.keeps_dead_letters,
        "needs": mailbox.needs,
    }
    if "needs" in wanted and (wanted["needs"].refines(mailbox.needs) or mailbox.needs.refines(wanted["needs"])):
        has["needs"] = wanted["needs"]
    return {
        SETTINGS[name]: (has[name], wanted[name]) for name in SETTINGS if name in wanted and wanted[name] != has[name]
    }


def _require_same(mailbox: Queue, differing: dict[str, tuple[Any, Any]]) -> None:
    if differing:
        said = ", ".join(
            "requirements are others"
            if name == "requirements"
            else f"{name} is {_format_value(has)}, not {_format_value(wanted)}"
            for name, (has, wanted) in differing.items()
        )
        text = f"mailbox {mailbox.name!r} exists with other settings: {said}"
        raise ApiError(CONFLICT, text, differs=list(differing))


def _format_value(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()


def _create_queue(context: Context, name: str, mode: str, wanted: dict[str, Any]) -> MailboxSettings:
    made = queues.create(context, name, mode, Settings(**wanted))
    context.mark_created()
    return _settings(context, made)


# ---------------------------------------------------------------------- looking


@query("mailboxes.list", "GET /mailboxes")
def list_all(view: View, request: ListQueues) -> MailboxList:
    """All mailboxes, oldest first; there are at most 10,000."""
    return MailboxList([_settings(view, one) for one in view.rows(QUEUES).ordered(queues.IN_SPACE, view.space)])


@query("mailboxes.get", "GET /mailboxes/{mailboxId}", errors=(NOT_FOUND,))
def get(view: View, request: GetQueue) -> MailboxView:
    """One mailbox, with what lies in it."""
    mailbox = queues.find(view, request.mailbox_id)
    now = counts(view, mailbox)
    settings = msgspec.structs.asdict(_settings(view, mailbox))
    return MailboxView(**settings, ready=now.ready, delayed=now.delayed, leased=now.leased, dead=now.dead)


def _settings(view: View, mailbox: Queue) -> MailboxSettings:
    return MailboxSettings(
        id=mailbox.id,
        name=mailbox.name,
        mode=mailbox.mode,
        backlog_limit=mailbox.settings.backlog_limit,
        max_attempts=mailbox.max_attempts,
        retry_delay_seconds=mailbox.retry_delay_seconds,
        dead_letter=mailbox.keeps_dead_letters,
        requirements=None if mailbox.needs == NO_REQUIREMENTS else requirements.requirements_view(view, mailbox.needs),
        created_at=time_text(mailbox.created_at_ms),
    )
