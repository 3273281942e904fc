"""Dead messages by what killed them: how many there are of each cause, and one decision for all of a cause.

A cause is the reason that a message died of, as a whole. A step requeues or drops at most STEP_MAX messages and looks
at a bounded number, and says where the next one goes on; whoever wants all of them repeats it until there is no further
one. What cannot be requeued (its run has ended, its deadline has passed) is skipped and stays dead.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Annotated

from msgspec import Meta

from statemachine import arrivals, backlog, mailboxes, messages
from statemachine.context import Context, View
from statemachine.dead_letters import Reason
from statemachine.declare import operation, query
from statemachine.errors import BACKLOG_FULL, NOT_FOUND, Refused
from statemachine.message_records import DEAD_IN_MAILBOX, DISCARDED, Message
from statemachine.message_states import pending_reason
from statemachine.messages import MESSAGES
from statemachine.paging import EXAMINED_MAX, encode_cursor, page
from statemachine.types import Answer, Cursor, Id, Request, time_text

STEP_MAX = 100
CAUSES_MAX = 100  # that are told


class OneMailboxOfDead(Request, frozen=True):
    mailbox_id: Id


class ManyDead(Request, frozen=True):
    """reason: only messages that died of exactly that; without it all. limit: messages that are changed at most."""

    mailbox_id: Id
    reason: Reason | None = None
    limit: Annotated[int, Meta(ge=1, le=STEP_MAX)] = STEP_MAX
    cursor: Cursor | None = None


class Cause(Answer, frozen=True):
    """example: the id of the newest such message."""

    reason: str
    count: int
    oldest_at: str
    newest_at: str
    example: str


class Causes(Answer, frozen=True):
    """partial: there are more dead messages, or causes, than one answer looks at."""

    causes: list[Cause]
    partial: bool


class ManyChanged(Answer, frozen=True):
    """skipped: how many stay dead. next_cursor: where the next step goes on; null after the last."""

    changed: int
    skipped: int
    next_cursor: str | None


@query("messages.dead-causes", "GET /mailboxes/{mailboxId}/dead/causes", errors=(NOT_FOUND,))
def causes(view: View, request: OneMailboxOfDead) -> Causes:
    """What the dead messages of a mailbox died of, the most frequent first."""
    mailbox = mailboxes.find(view, request.mailbox_id)
    found: dict[str, list[Message]] = {}
    dead = view.rows(MESSAGES).ordered(DEAD_IN_MAILBOX, mailbox.id)
    for message in islice(dead, EXAMINED_MAX):
        found.setdefault(message.reason, []).append(message)
    told = sorted((_cause(reason, dead) for reason, dead in found.items()), key=lambda one: (-one.count, one.reason))
    partial = len(told) > CAUSES_MAX or view.rows(MESSAGES).count(DEAD_IN_MAILBOX, mailbox.id) > EXAMINED_MAX
    return Causes(told[:CAUSES_MAX], partial)


def _cause(reason: str, dead: list[Message]) -> Cause:
    times = [message.ended_at_ms or 0 for message in dead]
    return Cause(reason, len(dead), time_text(min(times)), time_text(max(times)), dead[-1].id)


@operation(
    "messages.requeue-many",
    "POST /mailboxes/{mailboxId}/dead/requeue",
    audited=True,
    errors=(NOT_FOUND, BACKLOG_FULL),
    events=("message.requeued", *backlog.SWEPT_EVENTS),
)
def requeue_many(context: Context, request: ManyDead) -> ManyChanged:
    """Let dead messages of a cause go through their mailbox again, at the end of the line, with all attempts anew.

    One step of at most 100; repeat it with `nextCursor`. It ends early where the mailbox is full; BACKLOG_FULL if not
    even one had room.
    """
    mailbox = mailboxes.find(context, request.mailbox_id)

    def again(message: Message) -> bool:
        over = message.deadline_ms is not None and message.deadline_ms <= context.wall_now_ms
        if over or pending_reason(context, message) is not None:
            return False
        backlog.require_room(context, mailbox, 0)
        arrivals.requeue(context, message)
        return True

    return _step(context, request, again)


@operation(
    "messages.discard-many",
    "POST /mailboxes/{mailboxId}/dead/discard",
    audited=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("message.discarded",),
)
def discard_many(context: Context, request: ManyDead) -> ManyChanged:
    """Drop dead messages of a cause. One step of at most 100; repeat it with `nextCursor`."""
    mailboxes.find(context, request.mailbox_id)
    return _step(context, request, lambda message: messages.discard(context, message).state == DISCARDED)


def _step(context: Context, request: ManyDead, change: Callable[[Message], bool]) -> ManyChanged:
    """Change the next ones of the cause. change: whether it could be done; where it is refused, the step ends."""
    reason = request.reason
    found, cursor = page(
        context.rows(MESSAGES),
        DEAD_IN_MAILBOX,
        request.mailbox_id,
        request.limit,
        request.cursor,
        matches=lambda message: reason is None or message.reason == reason,
    )
    changed = skipped = 0
    for place, message in enumerate(found):
        try:
            done = change(message)
        except Refused:
            if not changed:
                raise
            cursor = encode_cursor(DEAD_IN_MAILBOX.order(found[place - 1]))
            break
        changed += done
        skipped += not done
    return ManyChanged(changed, skipped, cursor)
