"""Explain why a waiter is still waiting, or why a task or message has not started.

Explanations use the same sums as the operations that grant resources. They are exact until the state next changes,
provided that at most SCAN_MAX other waiters or grants are involved.

A message's position counts the ready messages of its queue in its whole run tree, as seen by a worker that polls the
root run. At most LANES_MAX lanes of the dispatch index are examined. Of each partition, only the head counts. A task
behind the head has its position within the partition.

Each reason's message is a lowercase clause without a final period, because the CLI and the console embed it in
sentences. The CLI rewrites "until TIME" as "for 25s more" and "at TIME" as "in 25s", so both forms must read well.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics import declined
from runstate_statemachine.diagnostics.awaited import WaitReader
from runstate_statemachine.diagnostics.holders import hold_name
from runstate_statemachine.diagnostics.queue_stats import NO_WORKER_MS, last_served_ms, ready_since_ms
from runstate_statemachine.diagnostics.tasks.actions import Actions, actions_of
from runstate_statemachine.diagnostics.tasks.progress import limiting_waiter
from runstate_statemachine.diagnostics.waiters import WaiterFilter, blocked_at, needed_money, summarize_resource
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.leasing.leases import Lease
from runstate_statemachine.leasing.wait_queue import QUEUE, SIGNALED, WAITERS, Waiter
from runstate_statemachine.leasing.waiter_outcomes import WaiterOutcome
from runstate_statemachine.primitives.budgets import accounts, amounts, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.claims import state as claims
from runstate_statemachine.primitives.holds import state as holds
from runstate_statemachine.primitives.holds.resources import API_KINDS, NOUNS
from runstate_statemachine.primitives.holds.state import Hold
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues import activity as queue_activity
from runstate_statemachine.primitives.queues import partitions
from runstate_statemachine.primitives.queues import resources as queue_resources
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DELAYED,
    DISPATCH,
    IN_PARTITION,
    LEASED,
    LEASED_IN_QUEUE,
    PLAIN,
    READY,
    Message,
    bucket_key,
    decliners_of,
    effective_status,
    message_id_of,
    partition_key,
    ready_order,
    subtree_place,
    task_id_of,
    wants_of,
)
from runstate_statemachine.primitives.queues.resources import Shortage, ShortageCache
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import Quota
from runstate_statemachine.primitives.tasks.views import WaitsFor, public_state
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.schema.types import Id, Request, Response, time_text

LANES_MAX = 1_000  # dispatch lanes examined to compute a queue position
RUNNING_MAX = 1_000  # running jobs examined to find the workers that serve a run

Code: TypeAlias = Literal[
    "LINE",
    "UNITS",
    "COOLDOWN",
    "OWNED",
    "TAKE",
    "MONEY",
    "SLOT",
    "PAUSED",
    "DELAYED",
    "POSTPONED",
    "PARTITION",
    "ENDED",
    "LIMITED",
    "DECLINED",
]


class Reason(Response, frozen=True):
    """One reason why a waiter or task cannot proceed.

    LINE: others are ahead of it. `ahead` counts them (for a task, only those that can start), and `unitsAhead` is the
    total that they request, except for a budget. If the first is a hold that waits for another resource, `name` is
    that resource.
    UNITS: too few units are available for it and the waiters ahead. `free` are available, and `missing` more are
    needed.
    COOLDOWN: the quota is in cooldown.
    OWNED: another client holds the claim, or a worker holds the task.
    TAKE: the resource is reserved for the waiter, or the task can start, but no client has taken it yet.
    MONEY: a budget has too little available for the task, or for the hold and the waiters ahead.
    SLOT: the task's work limit is full.
    PAUSED: the task's queue is paused.
    DELAYED: the task is not ready yet.
    POSTPONED: the task itself is paused, and waits for a wake-up or the end of the delay.
    PARTITION: the task's partition `name` is at its limit, or `ahead` of its tasks must start first.
    ENDED: the task has ended.
    LIMITED: the task's handler waits for the quota, pool or budget `name`.
    DECLINED: a build could not replay the task. `name` is one that can, if that is known.

    `until` estimates when the reason will stop applying, and is absent if that is unknown. For quota UNITS, it is when
    the waiter will be served. For OWNED and pool UNITS, it is when the leases expire unless renewed. For TAKE, it is
    when the reservation passes to the next waiter. `name` is the pool, quota, budget, work limit or queue that blocks
    a task.
    """

    code: Code
    message: str
    until: str | UnsetType = UNSET
    ahead: int | UnsetType = UNSET
    units_ahead: int | UnsetType = UNSET
    free: int | UnsetType = UNSET
    missing: int | UnsetType = UNSET
    holder: str | UnsetType = UNSET
    name: str | UnsetType = UNSET


def message_reasons(view: View, message: Message) -> tuple[int, list[Reason]]:
    """Return a message's queue position (1 for the first, 0 if it is not in line) and why it has not started."""
    status, queue = effective_status(view, message), view.rows(QUEUES)[message.mailbox_id]
    if status.state == READY and message.declined_by:
        return 0, list(_declined_reasons(view, queue, message))
    if status.state == message.state == READY and message.partition and not message.head:
        ahead = _ahead_in_partition(view, message)
        return ahead + 1, [*_pause_reasons(queue), *_partition_reasons(view, queue, message, ahead)]
    if status.state == READY:
        before, could_start = _count_ahead(view, queue, message)
        return before + 1, list(_ready_reasons(view, queue, message, before, could_start))
    if status.state == DELAYED:
        until = view.lease_text(message.due_ms)
        reason = Reason("DELAYED", f"it is delayed and becomes ready at {until}", until)
        if message.postponed and message.task:
            text = f"it is paused and becomes ready at {until}, or earlier with `runstate wake`"
            if (waits := WaitReader(view).waits_for(message)) is not UNSET:
                text = f"it is paused and waits for {_awaited_text(waits)}"
            reason = Reason("POSTPONED", text, until)
        return 0, [reason, *_pause_reasons(queue)]
    if status.state == LEASED:
        assert message.lease is not None
        holder, until = message.lease.holder, view.lease_text(message.lease.deadline_ms)
        owned = Reason("OWNED", f"{holder!r} holds the lease until {until} unless renewed", until, holder=holder)
        return 0, [owned, *_limit_reasons(view, message)]
    text = f"its state is {status.state}" + (f" ({status.reason})" if status.reason else "")
    if message.retried_as is not UNSET:
        text += f"; it was retried as {task_id_of(message.retried_as)}"
    return 0, [Reason("ENDED", text)]


def _declined_reasons(view: View, queue: Queue, task: Message) -> Iterator[Reason]:
    names = task.declined_by or ()
    builds = f"{'build' if len(names) == 1 else 'builds'} {', '.join(map(repr, names))}"
    yield Reason("DECLINED", f"{builds} could not replay it; {declined.remedy(task)}", name=task.needs_build)
    yield from _pause_reasons(queue)
    if task.partition and not task.head:
        yield Reason("PARTITION", f"it also waits for its turn in partition {task.partition!r}", name=task.partition)
    for shortage in queue_resources.shortages(view, *dispatch.bucket_requirements(queue, bucket_key(task))):
        yield _shortage_reason(view, shortage)


def _limit_reasons(view: View, task: Message) -> Iterator[Reason]:
    if (waiter := limiting_waiter(view, task)) is None:
        return
    name = _name(view, waiter)
    text = f"its handler waits for the {NOUNS[waiter.kind]} {name!r}"
    reasons = list(_waiter_reasons(view, waiter))
    if reasons:
        yield Reason("LIMITED", f"{text}: {reasons[-1].message}", reasons[-1].until, name=name)
    else:
        yield Reason("LIMITED", text, name=name)


def _awaited_text(waits: WaitsFor) -> str:
    if any(wait.question_id for wait in waits.messages):
        return "the answer to a question"
    return "a message" if waits.messages else "other jobs"


def _pause_reasons(queue: Queue) -> Iterator[Reason]:
    if queue.paused:
        yield Reason("PAUSED", f"queue {queue.name!r} is paused; resume it with `runstate resume`", name=queue.name)


def _ahead_in_partition(view: View, task: Message) -> int:
    rows, group = view.rows(MESSAGES), (partition_key(task), READY)
    return rows.count(IN_PARTITION, group) - rows.count(IN_PARTITION, group, IN_PARTITION.order(task)) - 1


def _partition_reasons(view: View, queue: Queue, task: Message, ahead: int) -> Iterator[Reason]:
    rows, key, name = view.rows(MESSAGES), partition_key(task), task.partition
    first, running = partitions.first(rows, key) or task, partitions.running_count(rows, key)
    if first.per_partition and running >= first.per_partition:
        text = f"partition {name!r} has {pluralize(running, 'running job')}, and its limit is {first.per_partition}"
        yield Reason("PARTITION", text, name=name)
    if ahead:
        text = f"{pluralize(ahead, 'job is', 'jobs are')} ahead of it in partition {name!r}"
        text += f"; the first is {first.task_id}"
        until = view.lease_text(first.due_ms) if first.state == DELAYED else UNSET
        if until is not UNSET:
            text += f", which is {'paused' if first.postponed else 'delayed'} until {until}"
        elif first.declined_by:
            text += f", which a build has declined; {declined.remedy(first)}"
        yield Reason("PARTITION", text, until, ahead=ahead, name=name)
    if first.head:
        for shortage in queue_resources.shortages(view, *dispatch.bucket_requirements(queue, bucket_key(first))):
            yield _shortage_reason(view, shortage)


def _ready_reasons(view: View, queue: Queue, message: Message, before: int, could_start: int) -> Iterator[Reason]:
    yield from _pause_reasons(queue)
    if message.inbox and before:
        text = f"{pluralize(before, 'job is', 'jobs are')} ahead of it in its run, and an INBOX delivers one at a time"
        yield Reason("LINE", text, ahead=before)
        return
    short = []
    if message.task:
        short = list(queue_resources.shortages(view, *dispatch.bucket_requirements(queue, bucket_key(message))))
    yield from (_shortage_reason(view, shortage) for shortage in short)
    if not short and not queue.paused and _lacks_its_format(view, queue, message):
        text = (
            f"no worker that can replay its steps (history format {message.history_format}) has polled for it; start "
            "one with `durable=True` and a current SDK"
        )
        yield Reason("TAKE", text)
    elif not short and could_start:
        yield Reason(
            "LINE", f"{pluralize(could_start, 'ready job is', 'ready jobs are')} ahead of it", ahead=could_start
        )
    elif not short and not queue.paused:
        yield Reason("TAKE", _untaken_text(view, queue, message))


def _lacks_its_format(view: View, queue: Queue, task: Message) -> bool:
    served_ms = last_served_ms(view, queue, task.history_format) if task.history_format else None
    return served_ms is not None and view.read_now_ms - max(served_ms, ready_since_ms(view, task)) >= NO_WORKER_MS


def _untaken_text(view: View, queue: Queue, message: Message) -> str:
    """Say why no worker has taken a message that can start. `queues.activity` explains how polling is inferred."""
    leased = islice(view.rows(MESSAGES).ordered(LEASED_IN_QUEUE, queue.id), RUNNING_MAX)
    running = [one for one in leased if one.through in message.path and effective_status(view, one).state == LEASED]
    formats = [one.worker_format or one.history_format or 0 for one in running]
    if formats and message.history_format and message.history_format > max(formats):
        return (
            "it has recorded steps, so it waits for a free worker whose queue has `durable=True` and whose SDK "
            f"supports history format {message.history_format}"
        )
    if message.suspect:
        return "its last worker may have died, so it waits for a worker that is running no other such job"
    if running:
        return "it is ready, but the workers are busy with other jobs; add workers or raise `concurrency`"
    if view.read_now_ms - queue_activity.last_activity_ms(view, queue.id) < NO_WORKER_MS:
        return "it is ready, and waits for the next poll by a worker of its run"
    return "it is ready, but no worker has polled for it"


def _shortage_reason(view: View, shortage: Shortage) -> Reason:
    until = UNSET if shortage.again_at_ms is None else time_text(shortage.again_at_ms)
    code: Code = "UNITS"
    match shortage.kind:
        case "allowance":
            quota = view.rows(quotas.QUOTAS)[shortage.id]
            code = "COOLDOWN" if quota.cooldown_until_ms > view.wall_now_ms else "UNITS"
        case "budget":
            code = "MONEY"
        case "work-limit":
            code = "SLOT"
    return Reason(code, shortage.message, until, name=shortage.name)


def _count_ahead(view: View, queue: Queue, message: Message) -> tuple[int, int]:
    """Return how many messages are ahead of a ready message, and how many of those can start now."""
    index, order = view.rows(MESSAGES).dispatch_index(DISPATCH), ready_order(message)
    if message.inbox:
        return index.before(DISPATCH.lane(message), order), 0
    known: ShortageCache = {}
    at, scanned, before, could_start = subtree_place(queue.id, message.path[0]), 0, 0, 0
    for first_order, bucket in index.buckets(at):
        if first_order >= order or scanned >= LANES_MAX:
            break
        wanted = wants_of(bucket)
        if (message.task and wanted == PLAIN) or decliners_of(bucket):
            continue
        can = wanted == PLAIN or dispatch.bucket_shortage(view, queue, wanted, known) is None
        for head_order, key in index.heads(at, bucket):
            if head_order >= order or scanned >= LANES_MAX:
                break
            scanned += 1
            first = view.rows(MESSAGES)[key]
            if effective_status(view, first).state != READY:
                continue
            count = index.before(DISPATCH.lane(first), order)
            before += count
            could_start += count if can else 0
    return before, could_start


SCAN_MAX = 1_000  # waiters ahead, and pool grants, examined per explanation
KINDS = {**API_KINDS, claims.WAIT_QUEUE_KIND: "claim"}


class Explain(Request, frozen=True):
    id: Id


class Explained(Response, frozen=True):
    """The status of a waiter, task or message, and the reasons why it is waiting.

    `name` is the pool, quota or budget name, or the key; for a message without a key it is the ID.
    `position` is 1 for the first in the queue, and 0 if it is not waiting or a build has declined it.
    `reasons` is empty for a waiter that is no longer waiting.
    For a task or message, `holder` is the worker that holds it, or an empty string, and `units` is always 0.
    `label` is present for a task, and `actions` for a task or message.
    A waiting hold is described by its waiter for the resource that blocks it. `key` is present if that is a key of a
    pool or quota. For a budget, `units` is in minor units, and `amount` is exact and in major units of `currency`.
    `kind` is `hold` only for a hold that is not waiting.
    """

    id: str
    kind: Literal["permit", "allowance", "claim", "task", "message", "budget", "hold"]
    name: str
    scope_id: str
    holder: str
    units: int
    since: str
    state: str
    position: int
    reasons: list[Reason]
    label: str | UnsetType = UNSET
    key: str | UnsetType = UNSET
    amount: str | UnsetType = UNSET
    currency: str | UnsetType = UNSET
    actions: Actions | UnsetType = UNSET


@query("ops.explain", "GET /ops/explain/{id}", permissions=READ, errors=(NOT_FOUND,))
def explain(view: View, request: Explain) -> Explained:
    """Explain why a waiter is still waiting, or why a task or message has not started.

    `id` is a `waiterId` or `holdId` from `GET /ops/waits`, a `taskId` or a `messageId`.
    """
    message = view.rows(MESSAGES).get(message_id_of(request.id) or request.id)
    if message is not None and runs.is_visible(view, message):
        return _explain_message(view, message)
    hold = holds.find(view, request.id)
    waiter = wait_queue.find(view, hold.waiter_ids[-1] if hold is not None and hold.waiter_ids else request.id)
    if waiter is not None:
        return _explain_waiting(view, blocked_at(view, waiter))
    if hold is not None:
        return _explain_hold(view, hold)
    ended = wait_queue.ended(view, request.id)
    if ended is None:
        raise ApiError(
            NOT_FOUND,
            f"no waiter, job or message with ID {request.id!r} was found, or it has been purged; pass a taskId, "
            "a messageId or a waiterId from GET /ops/waits",
        )
    return _explain_waiter(view, ended, ended.state, 0, [])


def _explain_waiting(view: View, waiter: Waiter) -> Explained:
    reasons = list(_waiter_reasons(view, waiter))
    explained = _explain_waiter(view, waiter, waiter.state, wait_queue.position(view, waiter), reasons)
    if waiter.kind == budgets.WAIT_QUEUE_KIND:
        budget = accounts.get(view, waiter.line)
        amount = amounts.text(needed_money(view, waiter), budget.scale)
        explained = replace(explained, amount=amount, currency=budget.currency)
    key = summarize_resource(view, waiter.kind, waiter.line).key
    return explained if key is UNSET else replace(explained, key=key.name)


def _explain_hold(view: View, hold: Hold) -> Explained:
    """Describe a hold that is not waiting. One whose wait has ended counts as cancelled even before the sweep."""
    state = holds.CANCELLED if hold.state == holds.WAITING else hold.state
    reason = Reason("ENDED", f"its state is {state}")
    if hold.lease is not None and state in (holds.READY, holds.HELD):
        until = _expiry_text(view, hold.lease)
        reason = (
            Reason("OWNED", f"{hold.holder!r} holds the lease until {until} unless renewed", until, holder=hold.holder)
            if state == holds.HELD
            else Reason("TAKE", f"it is granted until {until}, but its client has not taken it yet", until)
        )
    since = time_text(hold.since_ms)
    return Explained(hold.id, "hold", hold_name(hold), hold.scope_id, hold.holder, 0, since, state, 0, [reason])


def _explain_waiter(
    view: View, waiter: Waiter | WaiterOutcome, state: str, position: int, reasons: list[Reason]
) -> Explained:
    return Explained(
        id=waiter.id,
        kind=KINDS[waiter.kind],  # type: ignore[arg-type]
        name=_name(view, waiter),
        scope_id=waiter.scope_id,
        holder=waiter.holder,
        units=waiter.units,
        since=time_text(waiter.since_ms),
        state=state,
        position=position,
        reasons=reasons,
    )


def _explain_message(view: View, message: Message) -> Explained:
    status = effective_status(view, message)
    position, found = message_reasons(view, message)
    held = message.lease is not None and status.state == LEASED
    return Explained(
        id=message.task_id if message.task else message.id,
        kind="task" if message.task else "message",
        name=message.key or message.id,
        scope_id=message.scope_id,
        holder=message.lease.holder if held and message.lease is not None else "",
        units=0,
        since=time_text(message.created_at_ms),
        state=public_state(status) if message.task else status.state,
        position=position,
        reasons=found,
        label=message.display_name if message.task else UNSET,
        actions=actions_of(view, message),
    )


def _name(view: View, waiter: Waiter | WaiterOutcome) -> str:
    """Return the claim's key or the resource's name, or its ID if it was deleted after the wait ended."""
    if waiter.kind == claims.WAIT_QUEUE_KIND:
        return claims.key_of(waiter.line)
    queue_id = waiter.line
    if waiter.kind == budgets.WAIT_QUEUE_KIND:  # only holds wait for money, and they leave no outcome
        return accounts.get(view, queue_id).full_name
    resource = view.rows(pools.POOLS).get(queue_id) or view.rows(quotas.QUOTAS).get(queue_id)
    return queue_id if resource is None else resource.name


# ---------------------------------------------------------------------- reasons for waiters


def _waiter_reasons(view: View, waiter: Waiter) -> Iterator[Reason]:
    if waiter.state == SIGNALED:
        until = view.lease_text(waiter.due_ms)
        yield Reason(
            "TAKE", f"the resource is reserved for it until {until}, but its client has not taken it yet", until
        )
        return
    if waiter.state == wait_queue.ABSENT:
        yield Reason("LINE", "its client is not connected; it keeps its position and is skipped until it reconnects")
        return
    waiter_filter = WaiterFilter(view)
    before = [one for one in _waiters_ahead(view, waiter) if one.state != SIGNALED and waiter_filter.is_waiting(one)]
    units_ahead = sum(one.units for one in before)
    if before:
        yield _waiters_ahead_reason(view, before, units_ahead)
    match waiter.kind:
        case pools.WAIT_QUEUE_KIND:
            yield from _pool_reasons(view, waiter, units_ahead)
        case quotas.WAIT_QUEUE_KIND:
            yield from _quota_reasons(view, waiter, before)
        case claims.WAIT_QUEUE_KIND:
            yield from _claim_reasons(view, waiter)
        case budgets.WAIT_QUEUE_KIND:
            yield from _budget_reasons(view, waiter, before)
        case _:
            raise AssertionError(f"unknown wait queue kind: {waiter.kind}")


def _waiters_ahead_reason(view: View, before: list[Waiter], units_ahead: int) -> Reason:
    first, blocked = before[0], blocked_at(view, before[0])
    text, name = f"{pluralize(len(before), 'waiter is', 'waiters are')} ahead of it", _name(view, blocked)
    if first.kind in (pools.WAIT_QUEUE_KIND, quotas.WAIT_QUEUE_KIND):
        text += f", requesting {pluralize(units_ahead, 'unit')} in total"
    elsewhere = blocked.id != first.id
    if elsewhere:
        text += f"; the first, {first.holder!r}, also waits for the {NOUNS[blocked.kind]} {name!r}"
    units = UNSET if first.kind == budgets.WAIT_QUEUE_KIND else units_ahead
    return Reason("LINE", text, ahead=len(before), units_ahead=units, name=name if elsewhere else UNSET)


def _waiters_ahead(view: View, waiter: Waiter) -> Iterator[Waiter]:
    """Yield up to SCAN_MAX waiters that are ahead of this one, in queue order."""
    for one in islice(view.rows(WAITERS).ordered(QUEUE, (waiter.kind, waiter.line)), SCAN_MAX):
        if one.place >= waiter.place:
            return
        yield one


def _pool_reasons(view: View, waiter: Waiter, units_ahead: int) -> Iterator[Reason]:
    pool = view.rows(pools.POOLS)[waiter.line]
    free = pools.available(view, pool, SCAN_MAX)
    missing = units_ahead + waiter.units - free
    if missing <= 0:
        return
    until: str | UnsetType = UNSET
    left = missing
    for grant in islice(pools.live_grants(view, pool), SCAN_MAX):
        left -= grant.units
        if left <= 0:
            until = _expiry_text(view, grant.lease)
            break
    text = f"the pool has {free} of {pool.units} units free; {missing} more must be released before it is served"
    yield Reason("UNITS", text, until, free=free, missing=missing)


def _quota_reasons(view: View, waiter: Waiter, before: list[Waiter]) -> Iterator[Reason]:
    quota = view.rows(quotas.QUOTAS)[waiter.line]
    rate, now_ms = quota.rate, view.wall_now_ms
    if quota.cooldown_until_ms > now_ms:
        until = time_text(quota.cooldown_until_ms)
        yield Reason("COOLDOWN", f"the quota is in cooldown until {until}", until)
    free = algorithms.left(rate, quota.meter, now_ms)
    debt = max(0, algorithms.used(rate, quota.meter, now_ms) - rate.limit)
    missing = sum(one.units for one in before) + waiter.units - free + debt
    if missing > 0:
        until = time_text(_served_at_ms(quota, [*before, waiter], max(now_ms, quota.cooldown_until_ms)))
        text = f"the quota has {free} of {rate.limit} units left{f' and a debt of {debt}' if debt else ''}"
        text += f"; {missing} more must refill before it is served"
        yield Reason("UNITS", text, until, free=free, missing=missing)


def _served_at_ms(quota: Quota, ahead: list[Waiter], from_ms: int) -> int:
    """Return the wall time at which the last of these waiters is served, if they are served in order."""
    rate, meter, at_ms = quota.rate, quota.meter, from_ms
    for one in ahead:
        if one.units > rate.limit:
            continue  # it exceeds the quota and is about to be cancelled
        at_ms = algorithms.fits_at(rate, meter, one.units, at_ms)
        meter = algorithms.take(rate, meter, one.units, at_ms)
    return at_ms


def _budget_reasons(view: View, waiter: Waiter, before: list[Waiter]) -> Iterator[Reason]:
    budget = accounts.get(view, waiter.line)
    free = reservations.available(view, budget)
    missing = sum(needed_money(view, one) for one in (*before, waiter)) - free
    if missing > 0:
        left, reserved, more = (
            amounts.text(x, budget.scale) for x in (free, reservations.reserved(view, budget), missing)
        )
        text = f"the budget has {left} {budget.currency} available and {reserved} reserved"
        yield Reason("MONEY", f"{text}; {more} more must be freed before it is served")


def _claim_reasons(view: View, waiter: Waiter) -> Iterator[Reason]:
    claim = view.rows(claims.CLAIMS).get((waiter.scope_id, claims.key_of(waiter.line)))
    if claim is not None and claims.is_owned(view, claim):
        until, holder = _expiry_text(view, claim.lease), claim.lease.holder
        yield Reason("OWNED", f"{holder!r} holds the claim until {until} unless renewed", until, holder=holder)


def _expiry_text(view: View, lease: Lease) -> str:
    return view.lease_text(lease.deadline_ms)
