"""Queue statistics: depth, age, typical attempt duration, blocked work and whether workers are polling.

The work per queue is bounded by RUNS_MAX runs and LANES_MAX lanes of the dispatch index. Beyond that, the result is
marked as partial. Ready messages are found from the top of each run tree, so runs that only wait cannot hide them.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import NamedTuple

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics import declined, partition_stats
from runstate_statemachine.diagnostics.awaited import WaitingCount, WaitReader
from runstate_statemachine.diagnostics.partition_stats import PartitionView
from runstate_statemachine.primitives.histories.records import FORMAT_MAX
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import partitions
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.counts import RUNS_MAX, Counts, counts, failed, first_per_run
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations import requirements
from runstate_statemachine.primitives.queues.operations.requirements import RequirementsView
from runstate_statemachine.primitives.queues.records import (
    DISPATCH,
    DURABLE_IN_QUEUE,
    FORMAT_COUNTS,
    LEASED,
    LEASED_IN_QUEUE,
    PLAIN,
    READY,
    UNSETTLED_IN_QUEUE,
    Message,
    bucket_key,
    decliners_of,
    run_place,
    subtree_place,
    wants_of,
)
from runstate_statemachine.primitives.queues.resources import NO_REQUIREMENTS, Shortage, ShortageCache
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.selection.dispatch import BucketKey
from runstate_statemachine.primitives.queues.state import IN_SPACE, QUEUES, Queue
from runstate_statemachine.primitives.tasks import hooks
from runstate_statemachine.primitives.work_limits import state as work_limits
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import ACTIVE, RUNS
from runstate_statemachine.schema.errors import NOT_FOUND, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text
from runstate_statemachine.store.pagination import decode_cursor, encode_cursor

LANES_MAX = 1_000  # dispatch lanes examined per queue, across all its runs
NO_WORKER_MS = 30_000  # the maximum length of a long poll


class Backlog(NamedTuple):
    """Ready messages that have waited since a wall time. They need a worker of this history format, or any if 0."""

    since_ms: int
    history_format: int
    size: int


@dataclass(slots=True)
class ReadyGroup:
    """The ready messages of a queue that have the same requirements.

    Attributes:
        since_ms: Wall time at which the first of them became ready.
        shortages: The resources that block them. Empty if they can start.
        durable: For each lane, those that have recorded steps, so that only workers of a durable queue get them.
    """

    bucket_key: BucketKey
    count: int
    since_ms: int
    shortages: list[Shortage]
    durable: list[Backlog] = field(default_factory=list)


@dataclass(slots=True)
class QueueStats:
    """Statistics of one queue.

    Attributes:
        ready: Ready messages grouped by requirements, largest group first.
        partial: Whether the scan reached a limit.
        scanned: Number of queues, runs and lanes visited. Callers use it to bound a scan of many queues.
    """

    queue: Queue
    counts: Counts
    ready: list[ReadyGroup] = field(default_factory=list)
    partial: bool = False
    scanned: int = 1

    @property
    def since_ms(self) -> int | None:
        """The earliest `since_ms` of the ready groups, or None if nothing is ready."""
        return min((group.since_ms for group in self.ready), default=None)


def collect(view: View, queue: Queue, known: ShortageCache) -> QueueStats:
    """Compute the statistics of a queue. All queues in one query can share the shortage cache `known`."""
    firsts = first_per_run(view, queue)
    stats = QueueStats(queue, counts(view, queue, firsts), partial=len(firsts) >= RUNS_MAX, scanned=1 + len(firsts))
    found: dict[BucketKey, ReadyGroup] = {}
    counted: set[tuple[str, BucketKey]] = set()  # partitions span a run tree
    index, rows = view.rows(MESSAGES).dispatch_index(DISPATCH), view.rows(MESSAGES)
    active: set[str] = set()
    newest = islice(rows.backwards(UNSETTLED_IN_QUEUE, queue.id), 1)  # its tree may be beyond RUNS_MAX
    roots = dict.fromkeys(message.path[0] for message in chain(firsts, newest))
    for examined, (bucket, head) in enumerate(_lane_heads(view, queue, roots)):
        if examined == LANES_MAX:
            stats.partial = True
            break
        stats.scanned += 1
        run = view.rows(RUNS).get(head.scope_id)
        if run is None or runs.effective(view, run) != ACTIVE:
            continue
        active.add(run.id)
        wants, since_ms = wants_of(bucket), ready_since_ms(view, head)
        group = found.get(wants)
        if group is None:
            group = found[wants] = ReadyGroup(wants, 0, since_ms, _shortages(view, queue, wants, known))
        count = index.count(run_place(queue.id, run.id), bucket)
        group.count += count
        if head.history_format:
            group.durable.append(Backlog(since_ms, head.history_format, count))
        if (head.path[0], wants) not in counted:
            counted.add((head.path[0], wants))
            group.count += partitions.following(view, head)
        group.since_ms = min(group.since_ms, since_ms)
    for first in firsts:  # newer messages with a higher priority can be ahead of it in its lane
        in_lane = first.state == READY and not (first.partition or first.declined_by) and first.scope_id in active
        if in_lane and (group := found.get(bucket_key(first))) is not None:
            group.since_ms = min(group.since_ms, ready_since_ms(view, first))
    stats.ready = sorted(found.values(), key=lambda group: (-group.count, group.since_ms))
    return stats


def _lane_heads(view: View, queue: Queue, root_ids: Collection[str]) -> Iterator[tuple[object, Message]]:
    """Yield the bucket and head of each lane in these run trees, starting with the first lane of every bucket.

    Declined tasks are left out, because they would look as if the queue had no worker.
    """
    rows = view.rows(MESSAGES)
    index = rows.dispatch_index(DISPATCH)
    for start, stop in ((0, 1), (1, None)):
        for at in (subtree_place(queue.id, root_id) for root_id in root_ids):
            for _, bucket in index.buckets(at):
                for _, key in () if decliners_of(bucket) else islice(index.heads(at, bucket), start, stop):
                    yield bucket, rows[key]


def unserved(view: View, stats: QueueStats) -> Backlog | None:
    """Return the work that could start, with the time since which no worker that can take it has polled.

    Return None if the queue is paused, nothing can start or such a worker is running an attempt. `queues.activity`
    explains how polling is inferred.
    """
    startable = [group for group in stats.ready if not group.shortages]
    if stats.queue.paused or not startable:
        return None
    found = []
    if not stats.counts.leased:
        ready_ms, size = min(group.since_ms for group in startable), sum(group.count for group in startable)
        found.append(Backlog(max(ready_ms, queue_activity.last_activity_ms(view, stats.queue.id)), 0, size))
        if view.read_now_ms - found[0].since_ms >= NO_WORKER_MS:
            return found[0]
    lanes = [lane for group in startable for lane in group.durable]
    for needed in sorted({lane.history_format for lane in lanes}):
        if (served_ms := last_served_ms(view, stats.queue, needed)) is not None:
            ready_ms = min(lane.since_ms for lane in lanes if lane.history_format == needed)
            size = sum(lane.size for lane in lanes if lane.history_format == needed)
            found.append(Backlog(max(ready_ms, served_ms), needed, size))
    return min(found, default=None)


def last_served_ms(view: View, queue: Queue, history_format: int) -> int | None:
    """Return when a worker that can replay this format was last active, or None if it is now or that is unknown."""
    rows, capable = view.rows(MESSAGES), range(history_format, FORMAT_MAX + 1)
    if view.feature_level < 5 or any(rows.total(FORMAT_COUNTS, (queue.id, LEASED, one)) for one in capable):
        return None
    return queue_activity.last_activity_ms(view, queue.id, history_format)


def may_lack_a_format(view: View, queue: Queue) -> bool:
    """Return whether a ready task needs a history format whose workers are inactive. This reads only counts."""
    for needed in range(1, FORMAT_MAX + 1):
        if view.rows(MESSAGES).total(FORMAT_COUNTS, (queue.id, READY, needed)):
            served_ms = last_served_ms(view, queue, needed)
            if served_ms is not None and view.read_now_ms - served_ms >= NO_WORKER_MS:
                return True
    return False


def longest_running(view: View, queue: Queue) -> Message | None:
    """Return the message whose current attempt started first, or None."""
    return view.rows(MESSAGES).first(LEASED_IN_QUEUE, queue.id)


def _shortages(view: View, queue: Queue, wants: BucketKey, known: ShortageCache) -> list[Shortage]:
    return (
        []
        if wants == PLAIN
        else list(queue_resources.shortages(view, *dispatch.bucket_requirements(queue, wants), known))
    )


def ready_since_ms(view: View, message: Message) -> int:
    """Return the time at which the message last became ready, converted from lease time to wall time."""
    return view.wall_now_ms + max(message.ready_ms, message.due_ms) - view.lease_now_ms


SCAN_MAX = 2_000  # queues, runs and dispatch lanes examined per page
READY_GROUPS_MAX = 50  # requirement groups reported per queue


class GetQueueStats(Request, frozen=True):
    mailbox_id: Id


class ListQueueStats(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class Short(Response, frozen=True):
    """A resource shortage that blocks tasks.

    `kind` is `permit` (pool), `allowance` (quota), `budget` or `work-limit`. `until` is when the resource may become
    available, if that is known.
    """

    kind: str
    id: str
    name: str
    message: str
    until: str | UnsetType = UNSET


class Wanted(Response, frozen=True, kw_only=True):
    """Ready messages that have the same requirements.

    `could` is true if they can start now. `requirements` and `workLimit` are absent if there are none.
    """

    count: int
    could: bool
    requirements: RequirementsView | UnsetType = UNSET
    work_limit: str | UnsetType = UNSET
    shortages: list[Short]


class Declined(Response, frozen=True, kw_only=True):
    """Ready tasks that a build has declined, and that `build` can finish. That is absent if no such build is known.

    `taskId` is the oldest of them, and `since` is when that was declined. `remedy` says how to let them go on.
    """

    build: str | UnsetType = UNSET
    count: int
    task_id: str
    since: str
    remedy: str


class QueueView(Response, frozen=True, kw_only=True):
    """Statistics of a queue.

    `failed` counts the failed tasks that have not been retried, and `dead` the dead letters.
    `waiting` counts the tasks that wait for a message. It is absent if there are certainly none.
    `paused` is true while the queue delivers nothing.
    `oldestReadyAt` is when the oldest ready message became ready, without those that a partition holds back.
    `longestSince` is when the longest running attempt started.
    `usualMs` is the median duration of recent successful attempts.
    `lastTakenAt` is when a delivery last started or ended, to within a second.
    `untakenSince` is the time since which work could start but no worker that can take it has polled.
    `missingFormat` is present if that has lasted 30 seconds while other workers were active. It is the history format
    that they cannot replay.
    `needs` groups the ready messages by requirements, largest group first, without those that a partition holds back.
    `durable` counts those of them that have recorded steps, which only a worker with `durable=True` gets.
    `declined` groups the declined tasks among `ready`, for up to 20 builds. No other field describes them.
    `pendingHooks` counts the endings for which this queue of a failure hook has no job yet.
    `partial` is true if the queue was too large to examine completely.
    """

    mailbox_id: str
    name: str
    mode: str
    ready: int
    delayed: int
    leased: int
    dead: int
    failed: int
    paused: bool
    backlog_limit: int | None
    oldest_ready_at: str | UnsetType = UNSET
    longest_since: str | UnsetType = UNSET
    usual_ms: int | UnsetType = UNSET
    last_taken_at: str | UnsetType = UNSET
    untaken_since: str | UnsetType = UNSET
    missing_format: int | UnsetType = UNSET
    needs: list[Wanted]
    durable: int | UnsetType = UNSET
    declined: list[Declined] | UnsetType = UNSET
    pending_hooks: int | UnsetType = UNSET
    waiting: WaitingCount | UnsetType = UNSET
    partition_count: int
    partial: bool | UnsetType = UNSET


class QueueNow(QueueView, frozen=True, kw_only=True):
    """Statistics of one queue. `partitions` has the 20 largest of its `partitionCount` partitions."""

    now: str
    partitions: list[PartitionView]


class QueueList(Response, frozen=True):
    now: str
    queues: list[QueueView]
    next_cursor: str | None


@query("ops.queue", "GET /ops/queues/{mailboxId}", permissions=READ, errors=(NOT_FOUND,))
def get(view: View, request: GetQueueStats) -> QueueNow:
    """Get the statistics of a queue."""
    stats = collect(view, queues.find(view, request.mailbox_id), {})
    return QueueNow(
        **msgspec.structs.asdict(_queue_view(view, stats)),
        now=time_text(view.read_now_ms),
        partitions=partition_stats.largest(view, request.mailbox_id),
    )


@query("ops.queues", "GET /ops/queues", permissions=READ)
def list_all(view: View, request: ListQueueStats) -> QueueList:
    """List the statistics of all queues, oldest queue first.

    A page has fewer than `limit` queues if they span many runs, distinct requirements or durable tasks.
    """
    found: list[QueueView] = []
    known: ShortageCache = {}
    scanned, after = 0, decode_cursor(request.cursor)
    if not isinstance(after, str | None):
        raise ApiError(VALIDATION_FAILED, "cursor: invalid; use nextCursor from the previous page of this list")
    for queue in view.rows(QUEUES).ordered(IN_SPACE, view.space, after=after):
        if len(found) == request.limit or scanned >= SCAN_MAX:
            return QueueList(time_text(view.read_now_ms), found, encode_cursor(after))
        stats = collect(view, queue, known)
        found.append(_queue_view(view, stats))
        scanned += stats.scanned
        after = queue.id
    return QueueList(time_text(view.read_now_ms), found, None)


def _queue_view(view: View, stats: QueueStats) -> QueueView:
    queue, counts = stats.queue, stats.counts
    oldest = longest_running(view, queue)
    since_ms = None if oldest is None or oldest.lease is None else oldest.lease.since_ms
    usual_ms = queue_activity.median_duration_ms(view, queue.id)
    waiting = unserved(view, stats)
    reader = WaitReader(view)
    for_messages = reader.count_waiting(view.rows(MESSAGES).ordered(DURABLE_IN_QUEUE, queue.id))
    stats.scanned += max(reader.reads, reader.examined)
    is_overdue = waiting is not None and view.read_now_ms - waiting.since_ms >= NO_WORKER_MS
    return QueueView(
        mailbox_id=queue.id,
        name=queue.name,
        mode=queue.mode,
        ready=counts.ready,
        delayed=counts.delayed,
        leased=counts.leased,
        dead=counts.dead,
        failed=failed(view, None, queue.id),
        paused=queue.paused,
        backlog_limit=queue.settings.backlog_limit,
        oldest_ready_at=_time(stats.since_ms),
        longest_since=_time(since_ms),
        usual_ms=UNSET if usual_ms is None else usual_ms,
        last_taken_at=_time(queue_activity.last_activity_ms(view, queue.id) or None),
        untaken_since=_time(waiting.since_ms if waiting else None),
        missing_format=(waiting.history_format or UNSET) if waiting and is_overdue else UNSET,
        needs=[_ready_group_view(view, queue, group) for group in stats.ready[:READY_GROUPS_MAX]],
        durable=sum(lane.size for group in stats.ready for lane in group.durable) or UNSET,
        declined=[_declined_view(view, each) for each in declined.leftovers(view, queue.id)] or UNSET,
        pending_hooks=hooks.count_unsubmitted(view, queue.id) or UNSET,
        waiting=for_messages if for_messages.count or for_messages.partial else UNSET,
        partition_count=partition_stats.count(view, queue.id),
        partial=stats.partial or len(stats.ready) > READY_GROUPS_MAX or UNSET,
    )


def _declined_view(view: View, group: declined.Leftovers) -> Declined:
    return Declined(
        build=group.first.needs_build,
        count=group.size,
        task_id=group.first.task_id,
        since=time_text(ready_since_ms(view, group.first)),
        remedy=declined.remedy(group.first),
    )


def _ready_group_view(view: View, queue: Queue, group: ReadyGroup) -> Wanted:
    required, limit_id = (
        (NO_REQUIREMENTS, "") if group.bucket_key == PLAIN else dispatch.bucket_requirements(queue, group.bucket_key)
    )
    limit = view.rows(work_limits.LIMITS).get(limit_id)
    return Wanted(
        count=group.count,
        could=not group.shortages and not queue.paused,
        requirements=UNSET if required == NO_REQUIREMENTS else requirements.requirements_view(view, required),
        work_limit=UNSET if limit is None else limit.name,
        shortages=[_shortage_view(shortage) for shortage in group.shortages],
    )


def _shortage_view(shortage: Shortage) -> Short:
    return Short(shortage.kind, shortage.id, shortage.name, shortage.message, _time(shortage.again_at_ms))


def _time(wall_ms: int | None) -> str | UnsetType:
    return UNSET if wall_ms is None else time_text(wall_ms)
