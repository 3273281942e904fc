"""How a queue stands, for people who diagnose: what is ready there by what it needs, what keeps that, and whether
anybody asks for what could start.

It is judged by now and bounded: of what is ready in more runs than `first_of_runs` tells, or wants more different
things than SHELVES_MAX, only a part is looked at. Nothing is decided by it.

Queues as people see them: how much lies there, for how long, what keeps it, and how work usually goes.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import dispatch, requirements
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.counts import RUNS_MAX, Counts, counts, first_of_runs
from runstate_statemachine.primitives.queues.dispatch import Wants
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import LEASED_IN_MAILBOX, PLAIN, SHELVES, Message, within
from runstate_statemachine.primitives.queues.requirements import RequirementsView
from runstate_statemachine.primitives.queues.resources import NOTHING, Known, Shortage
from runstate_statemachine.primitives.queues.state import IN_SPACE, MAILBOXES, Mailbox
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, SCOPES
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, Refused
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Answer, Cursor, Id, Limit, Request, time_text
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor

SHELVES_MAX = 1_000  # of all runs of one mailbox, that one look judges


@dataclass(slots=True)
class Ready:
    """What is ready and wants the same. since_ms: wall time since which the first of it is. short: what keeps it."""

    wants: Wants
    count: int
    since_ms: int
    short: list[Shortage]


@dataclass(slots=True)
class Queue:
    """partial: there was too much to look at all of it. untaken_since_ms: wall time since which something could start
    and nobody asked, while nobody works there; None if that is not so. looked_at: runs and shelves, so that whoever
    looks at many queues knows when to stop.
    """

    mailbox: Mailbox
    counts: Counts
    ready: list[Ready] = field(default_factory=list)
    partial: bool = False
    looked_at: int = 1

    @property
    def since_ms(self) -> int | None:
        """Wall time since which the one that stands first is ready."""
        return min((group.since_ms for group in self.ready), default=None)


def look(view: View, mailbox: Mailbox, known: Known) -> Queue:
    """How the queue stands by now. known: as of `needs.shortages`, shared by all queues of one look."""
    firsts = first_of_runs(view, mailbox)
    queue = Queue(mailbox, counts(view, mailbox, firsts), partial=len(firsts) >= RUNS_MAX, looked_at=1 + len(firsts))
    found: dict[Wants, Ready] = {}
    shelves, rows = view.rows(MESSAGES).shelves(SHELVES), view.rows(MESSAGES)
    for first in firsts:
        scope = view.rows(SCOPES).get(first.scope_id)
        if scope is None or runs.effective(view, scope) != ACTIVE:
            continue
        at = within(mailbox.id, scope.id)
        for _, wants in shelves.shelves(at):
            if queue.looked_at > RUNS_MAX + SHELVES_MAX:
                queue.partial = True
                break
            queue.looked_at += 1
            _, key = next(shelves.firsts(at, wants))
            since_ms = _since(view, rows[key])
            group = found.get(wants)
            if group is None:
                group = found[wants] = Ready(wants, 0, since_ms, _shortages(view, mailbox, wants, known))
            group.count += shelves.count(at, wants)
            group.since_ms = min(group.since_ms, since_ms)
    queue.ready = sorted(found.values(), key=lambda group: (-group.count, group.since_ms))
    return queue


def untaken_since(view: View, queue: Queue) -> int | None:
    """Wall time since which something could start and nobody asked for it, while nobody works there; None if it is not
    so. Whoever asks for work that could start gets it, see `paces`.
    """
    if queue.counts.leased:
        return None
    since_ms = min((group.since_ms for group in queue.ready if not group.short), default=None)
    return None if since_ms is None else max(since_ms, queue_activity.moved_at(view, queue.mailbox.id))


def longest(view: View, mailbox: Mailbox) -> Message | None:
    """What somebody has worked on for the longest time."""
    return view.rows(MESSAGES).first(LEASED_IN_MAILBOX, mailbox.id)


def _shortages(view: View, mailbox: Mailbox, wants: Wants, known: Known) -> list[Shortage]:
    return [] if wants == PLAIN else list(queue_resources.shortages(view, *dispatch.wanted(mailbox, wants), known))


def _since(view: View, message: Message) -> int:
    """Wall time since which it is ready."""
    return view.wall_now_ms + message.ready_ms - view.lease_now_ms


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
    queue = look(view, queues.find(view, request.mailbox_id), {})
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
        queue = look(view, mailbox, known)
        found.append(_told(view, queue))
        looked_at += queue.looked_at
        after = mailbox.id
    return QueueList(time_text(view.told_now_ms), found, None)


def _told(view: View, queue: Queue) -> QueueView:
    mailbox, counts = queue.mailbox, queue.counts
    oldest = longest(view, mailbox)
    since_ms = None if oldest is None or oldest.lease is None else oldest.lease.since_ms
    usual_ms = queue_activity.usual_ms(view, mailbox.id)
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
        last_taken_at=_time(queue_activity.moved_at(view, mailbox.id) or None),
        untaken_since=_time(untaken_since(view, queue)),
        needs=[_wanted(view, mailbox, group) for group in queue.ready[:WANTED_MAX]],
        partial=queue.partial or len(queue.ready) > WANTED_MAX or UNSET,
    )


def _wanted(view: View, mailbox: Mailbox, group: Ready) -> Wanted:
    needs, limit_id = (NOTHING, "") if group.wants == PLAIN else dispatch.wanted(mailbox, group.wants)
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    return Wanted(
        count=group.count,
        could=not group.short,
        requirements=UNSET if needs == NOTHING else requirements.told(view, needs),
        work_limit=UNSET if limit is None else limit.name,
        shortages=[_short(shortage) for shortage in group.short],
    )


def _short(shortage: Shortage) -> Short:
    return Short(shortage.kind, shortage.id, shortage.name, shortage.message, _time(shortage.again_at_ms))


def _time(wall_ms: int | None) -> str | UnsetType:
    return UNSET if wall_ms is None else time_text(wall_ms)
