"""Mailboxes: named places of a space in which messages and tasks wait for whoever works on them. Settings alone; what
is in them is in `messages`, the calls of the API in `mailbox_calls`.

Settings may be declared late and by anybody who uses the mailbox: one that nobody has declared yet takes the first
declaration, and has its default until then; one that was declared changes only on purpose. The mode never changes.
"""

from __future__ import annotations

from typing import Any

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, ResourceRequirements
from runstate_statemachine.schema.errors import NOT_FOUND, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Ordered, Table, Topic, Unique

WORK = "WORK"
INBOX = "INBOX"
ATTEMPTS_DEFAULT = 5
QUEUES_MAX = 10_000  # in one space, for the list has no pages

event_types(
    mailbox_created="a mailbox was created",
    mailbox_changed="settings of a mailbox were declared for the first time, or changed on purpose",
)


class Settings(Record, frozen=True):
    """What is declared of a mailbox; None is what nobody has declared.

    backlog_limit: how many unsettled messages and tasks it takes. max_attempts: deliveries of each.
    retry_delay_seconds: from a failed first attempt to the next one; it doubles with each. dead_letter: whether plain
    messages that could not be handled are kept. needs: of its tasks that bring none.
    """

    backlog_limit: int | None = None
    max_attempts: int | None = None
    retry_delay_seconds: int | None = None
    dead_letter: bool | None = None
    needs: ResourceRequirements | None = None


class Queue(Record, frozen=True):
    """mode: WORK (competing consumers) or INBOX (strictly one after the other in each run)."""

    id: str
    space: str
    name: str
    mode: str
    settings: Settings
    created_at_ms: int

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


# ---------------------------------------------------------------------- changes


def create(context: Context, name: str, mode: str, settings: Settings) -> Queue:
    """Add a mailbox to a space that has none of that name. Raises RESOURCE_EXHAUSTED."""
    rows = context.rows(QUEUES)
    if rows.count(IN_SPACE, context.space) >= QUEUES_MAX:
        raise ApiError(RESOURCE_EXHAUSTED, f"the space has its maximum of {QUEUES_MAX} mailboxes")
    made = rows.put(Queue(context.new_id("mbx"), context.space, name, mode, settings, context.wall_now_ms))
    context.emit("mailbox.created", ("mailbox", made.id), name=name, mode=mode, **event_fields(settings))
    return made


def change(context: Context, mailbox: Queue, settings: Settings) -> Queue:
    """Go on with other settings."""
    changed = context.rows(QUEUES).put(msgspec.structs.replace(mailbox, settings=settings))
    context.emit("mailbox.changed", ("mailbox", mailbox.id), name=mailbox.name, **event_fields(settings))
    return changed


# ---------------------------------------------------------------------- looking


def find(view: View, mailbox_id: str) -> Queue:
    """The mailbox of that id in the request's space. Raises NOT_FOUND."""
    mailbox = view.rows(QUEUES).get(mailbox_id)
    if mailbox is None or mailbox.space != view.space:
        raise ApiError(NOT_FOUND, f"there is no mailbox {mailbox_id!r} in this space")
    return mailbox


def find_by_name(view: View, name: str) -> Queue | None:
    """The mailbox of that name in the request's space."""
    return view.rows(QUEUES).find(BY_NAME, (view.space, name))


def topic(mailbox_id: str) -> Topic:
    """What is touched when settings change."""
    return (QUEUES.name, mailbox_id)


def event_fields(settings: Settings) -> dict[str, Any]:
    """The declared settings as an event tells them."""
    told = {
        "backlogLimit": settings.backlog_limit,
        "maxAttempts": settings.max_attempts,
        "retryDelaySeconds": settings.retry_delay_seconds,
        "deadLetter": settings.dead_letter,
        "hasRequirements": None if settings.needs is None else settings.needs != NO_REQUIREMENTS,
    }
    return {name: value for name, value in told.items() if value is not None}


# ---------------------------------------------------------------------- the table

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
