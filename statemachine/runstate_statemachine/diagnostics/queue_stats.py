"""Queues as people see them: how much lies there, for how long, what keeps it, and how work usually goes."""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from statemachine import mailboxes, paces, queues, requirement_views, selection, work_limits
from statemachine.context import View
from statemachine.declare import READ, query
from statemachine.errors import NOT_FOUND, VALIDATION_FAILED, Refused
from statemachine.mailboxes import IN_SPACE, MAILBOXES, Mailbox
from statemachine.message_records import PLAIN
from statemachine.needs import NOTHING, Known, Shortage
from statemachine.paging import decode_cursor, encode_cursor
from statemachine.queues import Queue, Ready
from statemachine.requirement_views import RequirementsView
from statemachine.types import LIST_LIMIT_DEFAULT, Answer, Cursor, Id, Limit, Request, time_text

LOOKED_AT_MAX = 2_000  # queues, runs and shelves, for one page
WANTED_MAX = 50  # different needs that are told of one queue


class OneQueue(Request, frozen=True):
    mailbox_id: Id


class ListQueues(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class Short(Answer, frozen=True):
    """Something that is short. kind: permit, allowance, budget or work-limit. until: when it may be there."""

    kind: str
    id: str
    name: str
    message: str
    until: str | UnsetType = UNSET


class Wanted(Answer, frozen=True, kw_only=True):
    """What is ready and needs the same. could: it can start now. requirements, work_limit: absent for none."""

    count: int
    could: bool
    requirements: RequirementsView | UnsetType = UNSET
    work_limit: str | UnsetType = UNSET
    shortages: list[Short]


class QueueView(Answer, frozen=True, kw_only=True):
    """oldest_ready_at: since when the one that stands first is ready. longest_since: begin of the longest attempt that
    runs. usual_ms: the median of the last attempts that succeeded. last_taken_at: when somebody last got work here or
    handed some back, to a second. untaken_since: since then something could start and nobody has asked. needs: what is
    ready by what it needs, most first. partial: there was too much to look at all of it.
    """

    mailbox_id: str
    name: str
    mode: str
    ready: int
    delayed: int
    leased: int
    dead: int
    backlog_limit: int | None
    oldest_ready_at: str | UnsetType = UNSET
    longest_since: str | UnsetType = UNSET
    usual_ms: int | UnsetType = UNSET
    last_taken_at: str | UnsetType = UNSET
    untaken_since: str | UnsetType = UNSET
    needs: list[Wanted]
    partial: bool | UnsetType = UNSET


class QueueNow(QueueView, frozen=True, kw_only=True):
    now: str


class QueueList(Answer, frozen=True):
    now: str
    queues: list[QueueView]
    next_cursor: str | None


@query("ops.queue", "GET /ops/queues/{mailboxId}", permissions=READ, errors=(NOT_FOUND,))
def get(view: View, request: OneQueue) -> QueueNow:
    """How one queue stands."""
    queue = queues.look(view, mailboxes.find(view, request.mailbox_id), {})
    return QueueNow(**msgspec.structs.asdict(_told(view, queue)), now=time_text(view.told_now_ms))


@query("ops.queues", "GET /ops/queues", permissions=READ)
def list_all(view: View, request: ListQueues) -> QueueList:
    """How the queues of the space stand, oldest first. A page has fewer than `limit` where much lies in them."""
    found: list[QueueView] = []
    known: Known = {}
    looked_at, after = 0, decode_cursor(request.cursor)
    if not isinstance(after, str | None):
        raise Refused(VALIDATION_FAILED, "cursor: not one that this list answered")
    for mailbox in view.rows(MAILBOXES).ordered(IN_SPACE, view.space, after=after):
        if len(found) == request.limit or looked_at >= LOOKED_AT_MAX:
            return QueueList(time_text(view.told_now_ms), found, encode_cursor(after))
        queue = queues.look(view, mailbox, known)
        found.append(_told(view, queue))
        looked_at += queue.looked_at
        after = mailbox.id
    return QueueList(time_text(view.told_now_ms), found, None)


def _told(view: View, queue: Queue) -> QueueView:
    mailbox, counts = queue.mailbox, queue.counts
    longest = queues.longest(view, mailbox)
    since_ms = None if longest is None or longest.lease is None else longest.lease.since_ms
    usual_ms = paces.usual_ms(view, mailbox.id)
    return QueueView(
        mailbox_id=mailbox.id,
        name=mailbox.name,
        mode=mailbox.mode,
        ready=counts.ready,
        delayed=counts.delayed,
        leased=counts.leased,
        dead=counts.dead,
        backlog_limit=mailbox.settings.backlog_limit,
        oldest_ready_at=_time(queue.since_ms),
        longest_since=_time(since_ms),
        usual_ms=UNSET if usual_ms is None else usual_ms,
        last_taken_at=_time(paces.moved_at(view, mailbox.id) or None),
        untaken_since=_time(queues.untaken_since(view, queue)),
        needs=[_wanted(view, mailbox, group) for group in queue.ready[:WANTED_MAX]],
        partial=queue.partial or len(queue.ready) > WANTED_MAX or UNSET,
    )


def _wanted(view: View, mailbox: Mailbox, group: Ready) -> Wanted:
    needs, limit_id = (NOTHING, "") if group.wants == PLAIN else selection.wanted(mailbox, group.wants)
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    return Wanted(
        count=group.count,
        could=not group.short,
        requirements=UNSET if needs == NOTHING else requirement_views.told(view, needs),
        work_limit=UNSET if limit is None else limit.name,
        shortages=[_short(shortage) for shortage in group.short],
    )


def _short(shortage: Shortage) -> Short:
    return Short(shortage.kind, shortage.id, shortage.name, shortage.message, _time(shortage.again_at_ms))


def _time(wall_ms: int | None) -> str | UnsetType:
    return UNSET if wall_ms is None else time_text(wall_ms)
