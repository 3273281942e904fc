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
from runstate_statemachine.primitives.queues.counts import RUNS_MAX, Counts, counts, first_per_run
from runstate_statemachine.primitives.queues.dispatch import BucketKey
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DISPATCH, LEASED_IN_QUEUE, PLAIN, Message, run_partition
from runstate_statemachine.primitives.queues.requirements import RequirementsView
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, Shortage, ShortageCache
from runstate_statemachine.primitives.queues.state import IN_SPACE, QUEUES, Queue
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, RUNS
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor

BUCKETS_MAX = 1_000  # of all runs of one mailbox, that one look judges


@dataclass(slots=True)
class ReadyGroup:
    """What is ready and wants the same. since_ms: wall time since which the first of it is. short: what keeps it."""

    bucket_key: BucketKey
    count: int
    since_ms: int
    shortages: list[Shortage]


@dataclass(slots=True)
class QueueStats:
    """partial: there was too much to look at all of it. untaken_since_ms: wall time since which something could start
    and nobody asked, while nobody works there; None if that is not so. looked_at: runs and shelves, so that whoever
    looks at many queues knows when to stop.
    """

    queue: Queue
    counts: Counts
    ready: list[ReadyGroup] = field(default_factory=list)
    partial: bool = False
    scanned: int = 1

    @property
    def since_ms(self) -> int | None:
        """Wall time since which the one that stands first is ready."""
        return min((group.since_ms for group in self.ready), default=None)


def collect(view: View, mailbox: Queue, known: ShortageCache) -> QueueStats:
    """How the queue stands by now. known: as of `needs.shortages`, shared by all queues of one look."""
    firsts = first_per_run(view, mailbox)
    queue = QueueStats(mailbox, counts(view, mailbox, firsts), partial=len(firsts) >= RUNS_MAX, scanned=1 + len(firsts))
    found: dict[BucketKey, ReadyGroup] = {}
    shelves, rows = view.rows(MESSAGES).dispatch_index(DISPATCH), view.rows(MESSAGES)
    for first in firsts:
        scope = view.rows(RUNS).get(first.scope_id)
        if scope is None or runs.effective(view, scope) != ACTIVE:
            continue
        at = run_partition(mailbox.id, scope.id)
        for _, wants in shelves.buckets(at):
            if queue.scanned > RUNS_MAX + BUCKETS_MAX:
                queue.partial = True
                break
            queue.scanned += 1
            _, key = next(shelves.heads(at, wants))
            since_ms = _ready_since_ms(view, rows[key])
            group = found.get(wants)
            if group is None:
                group = found[wants] = ReadyGroup(wants, 0, since_ms, _shortages(view, mailbox, wants, known))
            group.count += shelves.count(at, wants)
            group.since_ms = min(group.since_ms, since_ms)
    queue.ready = sorted(found.values(), key=lambda group: (-group.count, group.since_ms))
    return queue


def unpolled_since_ms(view: View, queue: QueueStats) -> int | None:
    """Wall time since which something could start and nobody asked for it, while nobody works there; None if it is not
    so. Whoever asks for work that could start gets it, see `paces`.
    """
    if queue.counts.leased:
        return None
    since_ms = min((group.since_ms for group in queue.ready if not group.shortages), default=None)
    return None if since_ms is None else max(since_ms, queue_activity.last_activity_ms(view, queue.queue.id))


def longest_running(view: View, mailbox: Queue) -> Message | None:
    """What somebody has worked on for the longest time."""
    return view.rows(MESSAGES).first(LEASED_IN_QUEUE, mailbox.id)


def _shortages(view: View, mailbox: Queue, wants: BucketKey, known: ShortageCache) -> list[Shortage]:
    return (
        []
        if wants == PLAIN
        else list(queue_resources.shortages(view, *dispatch.bucket_requirements(mailbox, wants), known))
    )


def _ready_since_ms(view: View, message: Message) -> int:
    """Wall time since which it is ready."""
    return view.wall_now_ms + message.ready_ms - view.lease_now_ms


SCAN_MAX = 2_000  # queues, runs and shelves, for one page
READY_GROUPS_MAX = 50  # different needs that are told of one queue


class GetQueueStats(Request, frozen=True):
    mailbox_id: Id


class ListQueueStats(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class Short(Response, frozen=True):
    """Something that is short. kind: permit, allowance, budget or work-limit. until: when it may be there."""

    kind: str
    id: str
    name: str
    message: str
    until: str | UnsetType = UNSET


class Wanted(Response, frozen=True, kw_only=True):
    """What is ready and needs the same. could: it can start now. requirements, work_limit: absent for none."""

    count: int
    could: bool
    requirements: RequirementsView | UnsetType = UNSET
    work_limit: str | UnsetType = UNSET
    shortages: list[Short]


class QueueView(Response, frozen=True, kw_only=True):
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


class QueueList(Response, frozen=True):
    now: str
    queues: list[QueueView]
    next_cursor: str | None


@query("ops.queue", "GET /ops/queues/{mailboxId}", permissions=READ, errors=(NOT_FOUND,))
def get(view: View, request: GetQueueStats) -> QueueNow:
    """How one queue stands."""
    queue = collect(view, queues.find(view, request.mailbox_id), {})
    return QueueNow(**msgspec.structs.asdict(_queue_view(view, queue)), now=time_text(view.read_now_ms))


@query("ops.queues", "GET /ops/queues", permissions=READ)
def list_all(view: View, request: ListQueueStats) -> QueueList:
    """How the queues of the space stand, oldest first. A page has fewer than `limit` where much lies in them."""
    found: list[QueueView] = []
    known: ShortageCache = {}
    looked_at, after = 0, decode_cursor(request.cursor)
    if not isinstance(after, str | None):
        raise ApiError(VALIDATION_FAILED, "cursor: not one that this list answered")
    for mailbox in view.rows(QUEUES).ordered(IN_SPACE, view.space, after=after):
        if len(found) == request.limit or looked_at >= SCAN_MAX:
            return QueueList(time_text(view.read_now_ms), found, encode_cursor(after))
        queue = collect(view, mailbox, known)
        found.append(_queue_view(view, queue))
        looked_at += queue.scanned
        after = mailbox.id
    return QueueList(time_text(view.read_now_ms), found, None)


def _queue_view(view: View, queue: QueueStats) -> QueueView:
    mailbox, counts = queue.queue, queue.counts
    oldest = longest_running(view, mailbox)
    since_ms = None if oldest is None or oldest.lease is None else oldest.lease.since_ms
    usual_ms = queue_activity.median_duration_ms(view, mailbox.id)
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
        last_taken_at=_time(queue_activity.last_activity_ms(view, mailbox.id) or None),
        untaken_since=_time(unpolled_since_ms(view, queue)),
        needs=[_ready_group_view(view, mailbox, group) for group in queue.ready[:READY_GROUPS_MAX]],
        partial=queue.partial or len(queue.ready) > READY_GROUPS_MAX or UNSET,
    )


def _ready_group_view(view: View, mailbox: Queue, group: ReadyGroup) -> Wanted:
    needs, limit_id = (
        (NO_REQUIREMENTS, "") if group.bucket_key == PLAIN else dispatch.bucket_requirements(mailbox, group.bucket_key)
    )
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    return Wanted(
        count=group.count,
        could=not group.shortages,
        requirements=UNSET if needs == NO_REQUIREMENTS else requirements.requirements_view(view, needs),
        work_limit=UNSET if limit is None else limit.name,
        shortages=[_shortage_view(shortage) for shortage in group.shortages],
    )


def _shortage_view(shortage: Shortage) -> Short:
    return Short(shortage.kind, shortage.id, shortage.name, shortage.message, _time(shortage.again_at_ms))


def _time(wall_ms: int | None) -> str | UnsetType:
    return UNSET if wall_ms is None else time_text(wall_ms)
