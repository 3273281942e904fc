"""Timer and firing records, and their transitions. A timer is a durable wake-up at a wall time.

A timer belongs to a run. It fires once per scheduled time, as a scheduled action in the log, without any client
request. Each firing gets a token, which every reader of the run sees until a client acks it. A firing is not a lease:
every client that saw it may act on it, and a repeated ack with the same token succeeds for any client.

When a run ends, its armed timers are cancelled. Readers see this immediately (`effective_state`), and the records are
updated in bounded steps. A firing can be acked for ACK_TIMEOUT_MS, even after the run has ended. An unnamed timer is
purged RETENTION_MS after it ends. A named timer lives as long as its run, so that the name cannot be armed twice. Only
a cancelled timer gives up its name to a new one, and is then purged RETENTION_MS later. A *temporary* timer is purged
like an unnamed one, and has its name until then.

A recurring timer stays ARMED until it is cancelled or its run ends. Its next time (see `recurrence`) is either known,
or awaiting computation by the leader (`after_ms`), or paused until a firing is acked.

A *schedule* is a recurring timer that submits a task in place of each firing, and whose name belongs to a queue. If its
previous task is unfinished, it skips the time and pauses until that task ends.
"""

from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from runstate_statemachine.core import cleanup_hooks, steps
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import event_types
from runstate_statemachine.primitives.queues import backlog, lifecycle
from runstate_statemachine.primitives.queues.records import Message, task_id_of
from runstate_statemachine.primitives.timers import scheduled_tasks
from runstate_statemachine.primitives.timers.recurrence import CATCH_UP, Recurrence, facts, next_occurrence
from runstate_statemachine.primitives.timers.scheduled_tasks import ScheduledTask
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import Run
from runstate_statemachine.schema.errors import NOT_FOUND, ApiError
from runstate_statemachine.schema.types import Record, time_text
from runstate_statemachine.store.tables import Due, Ordered, Table, Unique
from runstate_statemachine.tenancy import spaces

ARMED = "ARMED"
FIRED = "FIRED"
ACKED = "ACKED"
CANCELLED = "CANCELLED"
EXPIRED = "EXPIRED"


class Timer(Record, frozen=True):
    """A one-shot or recurring timer. All times are wall time.

    Attributes:
        fire_at_ms: The next scheduled time, or the last one if it has fired.
        fired_at_ms: When the timer last fired.
        acked_tokens: The tokens of the latest acked firings.
        forget_at_ms: When the timer is purged, or None to keep it. Once this is set, `name` is only for display,
            unless the timer is temporary.
        firings: How many times the timer has fired.
        spent: A recurring timer has fired for `fire_at_ms`, and its next time is not known yet.
        after_ms: The leader must supply the first cron time after this one. A spent timer without it is paused.
        task: What the timer submits, if it is a schedule.
        temporary: Whether it is purged after its end, although it has a name.
    """

    id: str
    space: str
    scope_id: str
    name: str | None
    state: str
    fire_at_ms: int
    created_at_ms: int
    fired_at_ms: int | None = None
    acked_tokens: tuple[str, ...] = ()
    forget_at_ms: int | None = None
    recurrence: Recurrence | None = None
    firings: int = 0
    spent: bool = False
    after_ms: int | None = None
    task: ScheduledTask | UnsetType = UNSET
    temporary: bool | UnsetType = UNSET

    @property
    def paused(self) -> bool:
        return self.state == ARMED and self.spent and self.after_ms is None


class Firing(Record, frozen=True):
    """An unacked firing. `number` counts a timer's firings from 1. `fire_at_ms` is its scheduled time."""

    space: str
    scope_id: str
    timer_id: str
    number: int
    token: str
    fire_at_ms: int
    fired_at_ms: int


def next_fire_ms(timer: Timer) -> int | None:
    """Return the wall time at which the timer fires next, or None if that is unknown or it never fires again."""
    if timer.state != ARMED or timer.spent:
        return None
    return timer.fire_at_ms if timer.task is UNSET else max(timer.fire_at_ms, timer.task.retry_at_ms)


def _size(timer: Timer) -> int:
    return 0 if timer.task is UNSET else len(timer.task.template)


def weight(timer: Timer) -> int:
    """Return the size in bytes that the timer is charged to its space."""
    cron = None if timer.recurrence is None else timer.recurrence.cron
    return 512 + len(timer.name or "") + sum(map(len, timer.acked_tokens)) + len(cron or "") + _size(timer)


# ---------------------------------------------------------------------- indexes


def _unique_name(timer: Timer) -> tuple[str, ...] | None:
    keeps_name = timer.forget_at_ms is None or (timer.temporary and timer.state != CANCELLED)
    if timer.name is None or not keeps_name:
        return None
    return (timer.scope_id, timer.name) if timer.task is UNSET else (timer.scope_id, timer.name, timer.task.mailbox_id)


BY_NAME: Unique[Timer] = Unique(by=_unique_name)
SCHEDULES_IN_SPACE: Ordered[Timer] = Ordered(
    group=lambda t: None if t.task is UNSET else t.space, order=lambda t: t.id, states=(ARMED,)
)
SCHEDULES_IN_QUEUE: Ordered[Timer] = Ordered(
    group=lambda t: None if t.task is UNSET else t.task.mailbox_id, order=lambda t: t.id, states=(ARMED,)
)
AWAITING_TASK: Unique[Timer] = Unique(
    by=lambda t: (t.scope_id, t.task.last_key) if t.task is not UNSET and t.paused else None
)
IN_RUN: Ordered[Timer] = Ordered(group=lambda t: t.scope_id, order=lambda t: t.id)
ARMED_IN_RUN: Ordered[Timer] = Ordered(group=lambda t: t.scope_id if t.state == ARMED else None, order=lambda t: t.id)
AWAITING_SCHEDULE: Ordered[Timer] = Ordered(
    group=lambda t: "" if t.state == ARMED and t.after_ms is not None else None, order=lambda t: (t.after_ms, t.id)
)
FIRED_IN_RUN: Ordered[Firing] = Ordered(
    group=lambda f: f.scope_id, order=lambda f: (f.fired_at_ms, f.timer_id, f.number)
)
OF_TIMER: Ordered[Firing] = Ordered(group=lambda f: f.timer_id, order=lambda f: (f.fired_at_ms, f.number))


END_EVENTS = {ACKED: "timer.acked", CANCELLED: "timer.cancelled", EXPIRED: "timer.expired"}  # event type by final state
ACK_TIMEOUT_MS = 7 * 86_400_000  # how long a firing can be acked
RETENTION_MS = 7 * 86_400_000  # how long a timer is kept once it has ended and holds no name
ACKS_KEPT = 16  # latest acked tokens kept per timer, to recognize retries
RESUBMIT_MS = 60_000  # after which a schedule repeats a rejected submission
SCHEDULE_EVENTS = ("timer.fired", "timer.skipped", "timer.delayed", "task.submitted", *backlog.SWEPT_EVENTS)

event_types(
    timer_created="a timer was created",
    timer_changed="a timer or a queue's schedule was updated",
    timer_fired="a timer fired; for a queue's schedule, `taskId` is the task that it submitted",
    timer_skipped="a queue's schedule skips this time, and further ones until its previous task `taskId` ends",
    timer_delayed="a queue's schedule could not submit its task, and tries again every minute; `errorCode` says why",
    timer_acked="a client acknowledged a timer's firing, so polls no longer return it",
    timer_cancelled="a timer was cancelled by a client or by the end of its run, or its schedule has no further times",
    timer_expired="a timer's firing was not acknowledged within seven days",
)


# ---------------------------------------------------------------------- transitions


def arm(
    context: Context,
    run: Run,
    name: str | None,
    fire_at_ms: int,
    recurrence: Recurrence | None = None,
    task: ScheduledTask | UnsetType = UNSET,
    *,
    temporary: bool = False,
) -> Timer:
    """Create a timer in an active run. It fires immediately if its time has passed.

    If another timer has the name, it must be replaceable.
    """
    if name is not None and task is UNSET and (replaced := find_by_name(context, run.id, name)) is not None:
        assert is_replaceable(context, replaced), replaced
        context.rows(TIMERS).put(msgspec.structs.replace(replaced, forget_at_ms=_retention_end_ms(context)))
    timer = Timer(
        id=context.new_id("tmr"),
        space=context.space,
        scope_id=run.id,
        name=name,
        state=ARMED,
        fire_at_ms=fire_at_ms,
        created_at_ms=context.wall_now_ms,
        recurrence=recurrence,
        task=task,
        temporary=temporary or UNSET,
    )
    context.rows(TIMERS).put(timer)
    _emit(context, "timer.created", timer, fire_at_ms, **facts(recurrence))
    return _fire(context, timer) if fire_at_ms <= context.wall_now_ms else timer


def change(context: Context, timer: Timer, recurrence: Recurrence | None, fire_at_ms: int | None) -> Timer:
    """Store an armed timer of an active run with a new recurrence and, if one is given, a new next time."""
    assert timer.state == ARMED, timer
    timer = msgspec.structs.replace(timer, recurrence=recurrence)
    if fire_at_ms is not None:
        paused = recurrence is not None and not _can_fire_again(context, timer, recurrence)
        timer = msgspec.structs.replace(timer, fire_at_ms=fire_at_ms, spent=paused, after_ms=None)
    context.rows(TIMERS).put(timer)
    _emit(context, "timer.changed", timer, timer.fire_at_ms, **facts(recurrence))
    return _fire(context, timer) if not timer.spent and timer.fire_at_ms <= context.wall_now_ms else timer


def set_next(context: Context, timer: Timer, fire_at_ms: int | None) -> Timer:
    """Set the next time that the leader computed. A past time fires immediately, and None ends the timer."""
    assert timer.after_ms is not None, timer
    if fire_at_ms is None:
        return _stop(context, timer)
    assert fire_at_ms > timer.after_ms, (timer, fire_at_ms)
    known = context.rows(TIMERS).put(msgspec.structs.replace(timer, fire_at_ms=fire_at_ms, spent=False, after_ms=None))
    return _fire_or_stop(context, known) if fire_at_ms <= context.wall_now_ms else known


def _fire(context: Context, timer: Timer) -> Timer:
    """Fire the timer. Every firing and its token are created here."""
    assert (timer.state, timer.spent) == (ARMED, False), timer
    now_ms, at_ms, number = context.wall_now_ms, timer.fire_at_ms, timer.firings + 1
    assert at_ms <= now_ms, (timer, now_ms)
    if timer.task is not UNSET:
        return context.rows(TIMERS).put(_submit(context, timer, timer.task))
    token = context.token(timer.id, number)
    context.rows(FIRINGS).put(Firing(timer.space, timer.scope_id, timer.id, number, token, at_ms, now_ms))
    fired = msgspec.structs.replace(timer, fired_at_ms=now_ms, firings=number)
    if timer.recurrence is None:
        fired = msgspec.structs.replace(fired, state=FIRED)
    elif not _can_fire_again(context, fired, timer.recurrence):
        fired = msgspec.structs.replace(fired, spent=True)
    else:
        fired = _schedule_next(fired, timer.recurrence, at_ms if timer.recurrence.missed == CATCH_UP else now_ms)
    context.rows(TIMERS).put(fired)
    _emit(context, "timer.fired", fired, at_ms)
    return fired


def _submit(context: Context, timer: Timer, scheduled: ScheduledTask) -> Timer:
    """Submit the task of a schedule that is due, and return the timer to store."""
    assert timer.recurrence is not None, timer
    now_ms, at_ms = context.wall_now_ms, timer.fire_at_ms
    cleared = msgspec.structs.replace(scheduled, error_code="", retry_at_ms=0)
    last_id = scheduled_tasks.last_id(context, timer.scope_id, scheduled)
    if last_id is not None and not context.rows(lifecycle.MESSAGES).is_settled(last_id):
        _emit(context, "timer.skipped", timer, at_ms, taskId=task_id_of(last_id))
        return msgspec.structs.replace(timer, spent=True, task=cleared)
    task = steps.run_step(context, partial(scheduled_tasks.submit, timer.scope_id, scheduled), at_ms)
    if isinstance(task, ApiError):
        if task.error.code != scheduled.error_code:
            _emit(context, "timer.delayed", timer, at_ms, errorCode=task.error.code)
        delayed = msgspec.structs.replace(scheduled, error_code=task.error.code, retry_at_ms=now_ms + RESUBMIT_MS)
        return msgspec.structs.replace(timer, task=delayed)
    _emit(context, "timer.fired", timer, at_ms, taskId=task.task_id)
    submitted = msgspec.structs.replace(cleared, last_key=task.key)
    fired = msgspec.structs.replace(timer, fired_at_ms=now_ms, firings=timer.firings + 1, task=submitted)
    return _schedule_next(fired, timer.recurrence, now_ms)


def _on_task_ended(context: Context, task: Message) -> None:
    if (timer := context.rows(TIMERS).find(AWAITING_TASK, (task.path[-1], task.key))) is not None:
        _resume(context, timer)


def _can_fire_again(context: Context, timer: Timer, recurrence: Recurrence) -> bool:
    """Return whether the timer may have another unacked firing. In a full space, each timer is limited to one."""
    waiting = context.rows(FIRINGS).count(OF_TIMER, timer.id)
    return waiting < recurrence.unacked_max and (not waiting or spaces.full_error(context) is None)


def _schedule_next(timer: Timer, recurrence: Recurrence, after_ms: int) -> Timer:
    """Return the timer with its first time after `after_ms`, or marked for the leader to compute a cron time."""
    if recurrence.every_seconds is None:
        return msgspec.structs.replace(timer, spent=True, after_ms=after_ms)
    next_ms = timer.fire_at_ms  # still ahead only if the timer was updated while it was paused
    if next_ms <= after_ms:
        next_ms = next_occurrence(recurrence.every_seconds, next_ms, after_ms)
    return msgspec.structs.replace(timer, fire_at_ms=next_ms, spent=False, after_ms=None)


def ack(context: Context, timer: Timer, firing: Firing) -> Timer:
    """Acknowledge a firing."""
    assert (timer.id, timer.state == FIRED) == (firing.timer_id, timer.recurrence is None), (timer, firing)
    context.rows(FIRINGS).delete((firing.timer_id, firing.number))
    taken = msgspec.structs.replace(timer, acked_tokens=(*timer.acked_tokens, firing.token)[-ACKS_KEPT:])
    if timer.recurrence is None:
        return _end(context, taken, ACKED)
    _emit(context, "timer.acked", timer, firing.fire_at_ms)
    return _resume(context, taken)


def _resume(context: Context, timer: Timer) -> Timer:
    """Store a timer after one of its firings or tasks is done. If paused, it resumes at its first time after now."""
    assert timer.recurrence is not None, timer
    if timer.paused and not run_has_ended(context, timer) and _can_fire_again(context, timer, timer.recurrence):
        timer = _schedule_next(timer, timer.recurrence, context.wall_now_ms)
    return context.rows(TIMERS).put(timer)


def cancel(context: Context, timer: Timer) -> Timer:
    """Cancel a timer and discard its unacked firings."""
    firings = context.rows(FIRINGS)
    for firing in list(firings.ordered(OF_TIMER, timer.id)):
        firings.delete((firing.timer_id, firing.number))
    return timer if timer.state == CANCELLED else _end(context, timer, CANCELLED)


def _stop(context: Context, timer: Timer) -> Timer:
    """Cancel an armed timer but keep its firings, which can still be acked."""
    assert timer.state == ARMED, timer
    return _end(context, timer, CANCELLED)


def _end(context: Context, timer: Timer, state: str) -> Timer:
    """Move a timer to a final state. Every timer ends here."""
    assert timer.state in (ARMED, FIRED), timer
    is_purged = timer.name is None or timer.task is not UNSET or timer.temporary
    forget_at_ms = _retention_end_ms(context) if is_purged else None
    ended = msgspec.structs.replace(timer, state=state, forget_at_ms=forget_at_ms, after_ms=None)
    context.rows(TIMERS).put(ended)
    _emit(context, END_EVENTS[state], ended, ended.fire_at_ms)
    return ended


def _retention_end_ms(context: Context) -> int:
    return context.wall_now_ms + spaces.effective_retention_ms(context, RETENTION_MS)


def _fire_or_stop(context: Context, timer: Timer) -> Timer:
    """Fire a timer that is due, or cancel it if its run has ended."""
    return _stop(context, timer) if run_has_ended(context, timer) else _fire(context, timer)


def _on_due(context: Context, timer: Timer) -> None:
    _fire_or_stop(context, timer)


def _expire(context: Context, firing: Firing) -> None:
    timer = context.rows(TIMERS)[firing.timer_id]
    context.rows(FIRINGS).delete((firing.timer_id, firing.number))
    if timer.recurrence is None:
        _end(context, timer, EXPIRED)
    else:
        _emit(context, "timer.expired", timer, firing.fire_at_ms)
        _resume(context, timer)


def _purge(context: Context, timer: Timer) -> None:
    last = next(context.rows(FIRINGS).backwards(OF_TIMER, timer.id), None)
    if last is None:
        context.rows(TIMERS).delete(timer.id)
    else:  # a plan's short retention period must not purge a firing that can still be acked
        forget_at_ms = last.fired_at_ms + ACK_TIMEOUT_MS + 1
        context.rows(TIMERS).put(msgspec.structs.replace(timer, forget_at_ms=forget_at_ms))


def _emit(context: Context, type_: str, timer: Timer, fire_at_ms: int, **more: Any) -> None:
    aggregate = ("timer", timer.id)
    if timer.task is not UNSET:
        more["mailboxId"] = timer.task.mailbox_id
    context.emit(type_, aggregate, timer.scope_id, name=timer.name, fireAt=time_text(fire_at_ms), **more)


# ---------------------------------------------------------------------- lookups


def find(view: View, timer_id: str) -> Timer:
    """Return the timer with this ID in the request's space. Raises NOT_FOUND."""
    timer = view.rows(TIMERS).get(timer_id)
    if timer is None or timer.space != view.space or runs.is_purged(view, view.rows(runs.RUNS)[timer.scope_id]):
        raise ApiError(NOT_FOUND, f"there is no timer {timer_id!r} in this space")
    return timer


def find_by_name(view: View, scope_id: str, name: str) -> Timer | None:
    """Return the timer with this name in the run, or None."""
    return view.rows(TIMERS).find(BY_NAME, (scope_id, name))


def is_replaceable(view: View, timer: Timer) -> bool:
    """Return whether a new timer may take this one's name: it is cancelled, and its run can still have new timers."""
    return view.feature_level >= 3 and effective_state(view, timer) == CANCELLED and not run_has_ended(view, timer)


def run_has_ended(view: View, timer: Timer) -> bool:
    """Return whether the timer's run has ended, even if the sweep has not processed that yet."""
    return runs.ended(view, view.rows(runs.RUNS)[timer.scope_id]) is not None


def effective_state(view: View, timer: Timer) -> str:
    """Return the timer's state, including a run end or firing expiry that the sweep has not processed yet.

    A timer that is due but has not fired is still ARMED, because it has no token yet. A recurring timer is FIRED while
    it has an unacked firing.
    """
    waits = next(unacked_firings(view, timer), None) is not None
    if waits and (timer.state == FIRED or timer.recurrence is not None):
        return FIRED
    if timer.state == ARMED and run_has_ended(view, timer):
        return CANCELLED
    return EXPIRED if timer.state == FIRED else timer.state


def unacked_firings(view: View, timer: Timer) -> Iterator[Firing]:
    """Iterate over the timer's firings that can be acked, oldest first."""
    return view.rows(FIRINGS).ordered(OF_TIMER, timer.id, after=_expiry_cutoff(view))


def unacked_in_run(view: View, scope_id: str) -> Iterator[Firing]:
    """Iterate over the run's firings that can be acked, oldest first."""
    return view.rows(FIRINGS).ordered(FIRED_IN_RUN, scope_id, after=_expiry_cutoff(view))


def _expiry_cutoff(view: View) -> tuple[int]:
    """Return the index position after which firings have not expired."""
    return (view.wall_now_ms - ACK_TIMEOUT_MS + 1,)


# ---------------------------------------------------------------------- tables

TIMERS = Table(
    "timers",
    Timer,
    key=lambda t: t.id,
    space=lambda t: t.space,
    weight=weight,
    size=_size,
    indexes=(BY_NAME, IN_RUN, ARMED_IN_RUN, AWAITING_SCHEDULE, SCHEDULES_IN_SPACE, SCHEDULES_IN_QUEUE, AWAITING_TASK),
    due=(
        Due("timers.fire", "wall", at=next_fire_ms, run=_on_due),
        Due("timers.forget", "wall", at=lambda t: t.forget_at_ms, run=_purge),
    ),
)

FIRINGS = Table(
    "timer_firings",
    Firing,
    key=lambda f: (f.timer_id, f.number),
    space=lambda f: f.space,
    topic=lambda f: f.scope_id,
    indexes=(FIRED_IN_RUN, OF_TIMER),
    due=(Due("timers.expire", "wall", at=lambda f: f.fired_at_ms + ACK_TIMEOUT_MS, run=_expire),),
)


def _end_run(context: Context, scope_id: str, budget: int) -> int:
    found = list(islice(context.rows(TIMERS).ordered(ARMED_IN_RUN, scope_id), budget))
    for timer in found:
        _stop(context, timer)
    return len(found)


def _remove(context: Context, scope_id: str, budget: int) -> int:
    firings, left = context.rows(FIRINGS), budget
    while left > 0 and (timer := context.rows(TIMERS).first(IN_RUN, scope_id)) is not None:
        of_timer = list(islice(firings.ordered(OF_TIMER, timer.id), left))
        for firing in of_timer:
            firings.delete((firing.timer_id, firing.number))
        left -= len(of_timer)
        if left > 0:
            context.rows(TIMERS).delete(timer.id)
            left -= 1
    return budget - left


lifecycle.on_task_ended("schedules", _on_task_ended)
cleanup_hooks.register_run("timers", end=_end_run, remove=_remove)
