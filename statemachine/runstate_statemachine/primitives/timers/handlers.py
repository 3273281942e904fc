"""Operations and queries on timers: create, declare by name, ack, cancel, get and poll.

A name is unique within its run. The first declaration arms the timer, and later ones return it with its original time,
until it is updated or cancelled. The node that receives the request computes the first time of a cron expression; see
`recurrence`.

Queries return the token of a firing. Timers are the only primitive whose tokens can be read.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation, query
from runstate_statemachine.primitives.timers import recurrence
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.recurrence import (
    Cron,
    EverySeconds,
    Missed,
    Recurrence,
    TimeZone,
    WallMs,
    facts,
)
from runstate_statemachine.primitives.timers.state import (
    ARMED,
    FIRED,
    FIRINGS,
    TIMERS,
    Firing,
    Timer,
    next_fire_ms,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    CONFLICT,
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import Id, Name, Request, Response, Time, Token, WaitMs, time_ms, time_text
from runstate_statemachine.store.tables import Topic

State: TypeAlias = Literal["ARMED", "FIRED", "ACKED", "CANCELLED", "EXPIRED"]


class TimerView(Response, frozen=True):
    """A timer.

    - `fireAt`: The next scheduled time or, if the timer has fired, the scheduled time of that firing.
    - `now`: The cluster's wall time.
    - `token`: The token of the oldest unacknowledged firing.
    - `firedAt`: Absent until the timer has fired.
    - `everySeconds`, `cron`, `timeZone`, `missed`: The schedule of a recurring timer.
    - `nextFireAt`: The next time of a recurring timer, if it is known and a firing is unacknowledged.
    """

    id: str
    scope_id: str
    state: State
    fire_at: str
    now: str
    name: str | UnsetType = UNSET
    token: str | UnsetType = UNSET
    fired_at: str | UnsetType = UNSET
    every_seconds: int | UnsetType = UNSET
    cron: str | UnsetType = UNSET
    time_zone: str | UnsetType = UNSET
    missed: str | UnsetType = UNSET
    next_fire_at: str | UnsetType = UNSET


class FiredTimer(Response, frozen=True):
    id: str
    token: str
    fired_at: str
    fire_at: str
    name: str | UnsetType = UNSET


class FiredTimers(Response, frozen=True):
    """Unacknowledged firings. `scopeState` is the run's final state, and is absent while the run is active."""

    timers: list[FiredTimer]
    scope_state: str | UnsetType = UNSET


def timer_view(view: View, timer: Timer) -> TimerView:
    """Build the response that describes a timer's effective state."""
    state = timers.effective_state(view, timer)
    firing = next(timers.unacked_firings(view, timer), None) if state == FIRED else None
    next_ms = None if firing is None or timers.run_has_ended(view, timer) else next_fire_ms(timer)
    fields = facts(timer.recurrence)
    fired_at_ms = timer.fired_at_ms if firing is None else firing.fired_at_ms
    return TimerView(
        id=timer.id,
        scope_id=timer.scope_id,
        state=state,  # type: ignore[arg-type]
        fire_at=time_text(_displayed_fire_ms(timer) if firing is None else firing.fire_at_ms),
        now=time_text(view.read_now_ms),
        name=UNSET if timer.name is None else timer.name,
        token=UNSET if firing is None else firing.token,
        fired_at=UNSET if fired_at_ms is None else time_text(fired_at_ms),
        every_seconds=fields.get("everySeconds", UNSET),
        cron=fields.get("cron", UNSET),
        time_zone=fields.get("timeZone", UNSET),
        missed=fields.get("missed", UNSET),
        next_fire_at=UNSET if next_ms is None else time_text(next_ms),
    )


def _displayed_fire_ms(timer: Timer) -> int:
    """Return the time that a client should wait for. While it is unknown, a past time makes the client poll again."""
    return timer.fire_at_ms if timer.after_ms is None else timer.after_ms


def fired_timer(timer: Timer, firing: Firing) -> FiredTimer:
    """Build the poll result for one firing."""
    return FiredTimer(
        id=timer.id,
        token=firing.token,
        fired_at=time_text(firing.fired_at_ms),
        fire_at=time_text(firing.fire_at_ms),
        name=UNSET if timer.name is None else timer.name,
    )


AFTER_SECONDS_MAX = recurrence.SECONDS_MAX

AfterSeconds: TypeAlias = Annotated[int, Meta(ge=0, le=AFTER_SECONDS_MAX)]


class CreateTimer(Request, frozen=True):
    """Create a timer.

    Attributes:
        after_seconds: Delay from now.
        at: Absolute time. A past time fires immediately.
        every_seconds: Interval. The first firing is at `at` or `after_seconds`, by default after one interval.
        cron: A five-field cron expression.
        time_zone: IANA time zone of `cron`, by default UTC.
        missed: SKIP (default) or CATCH_UP; see `recurrence`.
        imported: The timer comes from an export, so a step of `cron` may exceed its field.
        first_ms: The first time of `cron`, filled in by the node.
    """

    scope_id: Id
    after_seconds: AfterSeconds | None = None
    at: Time | None = None
    every_seconds: EverySeconds | None = None
    cron: Cron | None = None
    time_zone: TimeZone | None = None
    missed: Missed | None = None
    imported: bool = False
    first_ms: WallMs = 0


class DeclareTimer(CreateTimer, frozen=True, kw_only=True):
    """Declare a named timer. Without a time or schedule, only look it up.

    A `temporary` timer is deleted seven days after its end, which frees its name. Any other lasts as long as its run.
    """

    name: Name
    update: bool = False
    temporary: bool = False


ERRORS = (NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED)
EVENTS = ("timer.created", "timer.fired")


@operation(
    "timers.create",
    "POST /timers",
    drains=False,
    audit=Audit.NONE,
    statuses=(201,),
    errors=ERRORS,
    events=EVENTS,
    server_fields=("first_ms",),
    later_fields={"imported": 9},
)
def create(context: Context, request: CreateTimer) -> TimerView:
    """Create an unnamed timer in a run.

    `afterSeconds` or `at` alone creates a one-shot timer. `everySeconds` repeats at an interval, starting at that time
    or, by default, after one interval. `cron` repeats on a five-field cron expression, or an alias such as `@daily`, in
    `timeZone`, an IANA name that defaults to UTC. Each firing has its own token and is acknowledged separately.
    `missed` decides what happens to missed times. With SKIP, the default, the timer pauses until its firing is
    acknowledged, and resumes at the first time after that. With CATCH_UP, every time fires, however late, until 100
    firings are unacknowledged. A step of `cron` must not exceed its field, unless `imported` marks a timer of an
    export.
    """
    return _arm(context, request, None)


def _look_up(view: View, request: DeclareTimer) -> TimerView | None:
    run = runs.find(view, request.scope_id)
    timer = timers.find_by_name(view, run.id, request.name)
    named = (request.after_seconds, request.at, request.every_seconds, request.cron, request.time_zone, request.missed)
    names_a_time = any(time is not None for time in named)
    if timer is None:
        if not names_a_time:
            raise ApiError(NOT_FOUND, f"there is no timer named {request.name!r} in run {run.id}")
        return None
    if names_a_time:
        if timers.is_replaceable(view, timer) or (request.update and _changes_times(timer, request)):
            return None
        _require_same(timer, _recurrence(request))
    return timer_view(view, timer)


def _changes_times(timer: Timer, request: DeclareTimer) -> bool:
    """Return whether an update changes the timer. `afterSeconds` does not restart an unchanged interval."""
    if timer.recurrence != _recurrence(request):
        return True
    if request.at is None:
        return timer.recurrence is None
    shift_ms = time_ms(request.at) - timer.fire_at_ms
    return bool(shift_ms if request.every_seconds is None else shift_ms % (request.every_seconds * 1000))


def _require_same(timer: Timer, asked: Recurrence | None) -> None:
    """Raise CONFLICT if the timer has a different recurrence. The first firing time is not compared."""
    fields, requested = recurrence.facts(timer.recurrence), recurrence.facts(asked)
    differs = sorted(field for field in {**fields, **requested} if fields.get(field) != requested.get(field))
    if differs:
        what = ", ".join(f"{field} is {repr(fields[field]) if field in fields else 'not set'}" for field in differs)
        remedy = "to change it, set `update` to true"
        message = f"timer {timer.name!r} already exists with different settings: {what}; {remedy}"
        raise ApiError(CONFLICT, message, differs=differs)


@operation(
    "timers.declare",
    "PUT /timers/by-name/{name}",
    idempotent=True,
    lookup=_look_up,
    drains=False,
    audit=Audit.NONE,
    statuses=(200, 201),
    errors=(*ERRORS, CONFLICT),
    events=(*EVENTS, "timer.changed"),
    server_fields=("first_ms",),
    later_fields={"update": 3, "imported": 9, "temporary": 9},
)
def declare(context: Context, request: DeclareTimer) -> TimerView:
    """Get a timer of a run by name, or create it.

    An existing timer keeps its original time, whatever time the request gives. Fails with NOT_FOUND if the timer does
    not exist and no time is given, and with CONFLICT if it exists with a different recurrence. However, a request with
    a time replaces a cancelled timer with a new one, which has a new ID.

    With `update`, an existing timer takes the request's time or recurrence, and keeps its ID and its unacknowledged
    firings. That fails with CONFLICT if the timer has fired and is, or would become, a one-shot timer with that firing.
    """
    timer = timers.find_by_name(context, request.scope_id, request.name)
    if timer is None or timers.is_replaceable(context, timer):
        return _arm(context, request, request.name, temporary=request.temporary)
    runs.require_active(context, request.scope_id)
    requested, failed = _recurrence(request), f"failed to update timer {timer.name!r}"
    if timer.state != ARMED:
        raise ApiError(CONFLICT, f"{failed}: it has already fired; use another name")
    if requested is None and context.rows(FIRINGS).count(timers.OF_TIMER, timer.id):
        raise ApiError(CONFLICT, f"{failed} to fire only once: acknowledge its firings or cancel it first")
    recurrence.check_steps(context, request.cron, timer.recurrence, request.imported)
    return timer_view(context, timers.change(context, timer, requested, _fire_at(context, request, requested)))


def _arm(context: Context, request: CreateTimer, name: str | None, *, temporary: bool = False) -> TimerView:
    run = runs.require_active(context, request.scope_id)
    requested = _recurrence(request)
    recurrence.check_steps(context, request.cron, None, request.imported)
    timer = timers.arm(context, run, name, _fire_at(context, request, requested), requested, temporary=temporary)
    context.mark_created()
    return timer_view(context, timer)


def _recurrence(request: CreateTimer) -> Recurrence | None:
    return recurrence.from_request(request.every_seconds, request.cron, request.time_zone, request.missed)


def _fire_at(view: View, request: CreateTimer, requested: Recurrence | None) -> int:
    """Return the wall time of the first firing."""
    if request.cron is not None:
        for field, given in (("afterSeconds", request.after_seconds), ("at", request.at)):
            if given is not None:
                raise ApiError(VALIDATION_FAILED, f"{field}: cannot be combined with cron")
        if not request.first_ms:
            raise ApiError(VALIDATION_FAILED, "firstMs: the node must set it to a value above 0")
        return request.first_ms
    if request.at is not None:
        if request.after_seconds is not None:
            raise ApiError(VALIDATION_FAILED, "at: cannot be combined with afterSeconds")
        return time_ms(request.at)
    seconds = request.every_seconds if request.after_seconds is None else request.after_seconds
    if seconds is None:
        raise ApiError(VALIDATION_FAILED, "afterSeconds: is required unless at, everySeconds or cron is given")
    return view.wall_now_ms + seconds * 1000


POLLED_MAX = 10_000


class PollTimers(Request, frozen=True):
    """Read up to `limit` firings, waiting up to `wait_ms` if there are none."""

    scope_id: Id
    wait_ms: WaitMs = 0
    limit: Annotated[int, Meta(ge=1, le=POLLED_MAX)] = POLLED_MAX


class AckTimer(Request, frozen=True):
    timer_id: Id
    token: Token


class CancelTimer(Request, frozen=True):
    timer_id: Id


class GetTimer(Request, frozen=True):
    """Read a timer, waiting up to `wait_ms` while it is ARMED."""

    timer_id: Id
    wait_ms: WaitMs = 0


# ---------------------------------------------------------------------- ack and cancel


@operation(
    "timers.ack",
    "POST /timers/{timerId}/ack",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, CONFLICT),
    events=("timer.acked",),
)
def ack(context: Context, request: AckTimer) -> TimerView:
    """Acknowledge a firing, so that polls no longer return it.

    A retry with the same token changes nothing. Fails with CONFLICT if the token does not match or the timer has no
    firing to acknowledge.
    """
    timer = timers.find(context, request.timer_id)
    state = timers.effective_state(context, timer)
    if request.token in timer.acked_tokens:
        return timer_view(context, timer)
    if state != FIRED:
        raise ApiError(CONFLICT, f"timer {timer.id} is {state}: there is nothing to ack", state=state)
    firing = next((one for one in timers.unacked_firings(context, timer) if one.token == request.token), None)
    if firing is None:
        raise ApiError(CONFLICT, f"token: does not match an unacknowledged firing of timer {timer.id}", state=state)
    return timer_view(context, timers.ack(context, timer, firing))


@operation(
    "timers.cancel",
    "POST /timers/{timerId}/cancel",
    idempotent=True,
    urgent=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND,),
    events=("timer.cancelled",),
)
def cancel(context: Context, request: CancelTimer) -> TimerView:
    """Cancel a timer and discard its unacknowledged firings. A timer that has ended is unchanged."""
    timer = timers.find(context, request.timer_id)
    if timers.effective_state(context, timer) in (ARMED, FIRED):
        timer = timers.cancel(context, timer)
    return timer_view(context, timer)


# ---------------------------------------------------------------------- queries


def _topics(view: View, request: GetTimer) -> Sequence[Topic]:
    timer = view.rows(TIMERS).get(request.timer_id)
    lineage = [] if timer is None else runs.lineage_topics(view, timer.scope_id)
    return [(TIMERS.name, request.timer_id), *lineage]


@query(
    "timers.get",
    "GET /timers/{timerId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda response: response.state != ARMED,
)
def get(view: View, request: GetTimer) -> TimerView:
    """Get a timer. With `waitMs`, waits until the timer fires or is cancelled, or its run ends."""
    return timer_view(view, timers.find(view, request.timer_id))


def _poll_topics(view: View, request: PollTimers) -> Sequence[Topic]:
    return [(FIRINGS.name, request.scope_id), *runs.lineage_topics(view, request.scope_id)]


@query(
    "timers.poll",
    "POST /timers/poll",
    errors=(NOT_FOUND,),
    topics=_poll_topics,
    settled=lambda response: bool(response.timers) or response.scope_state is not UNSET,
)
def poll(view: View, request: PollTimers) -> FiredTimers:
    """List the unacknowledged firings of a run, oldest first.

    Returns at most 10,000, and excludes child runs. Every caller sees the same firings. With `waitMs`, waits until
    there is a firing or the run ends.
    """
    run = runs.find(view, request.scope_id)
    state = runs.effective(view, run)
    rows = view.rows(TIMERS)
    oldest = islice(timers.unacked_in_run(view, run.id), request.limit)
    found = [fired_timer(rows[firing.timer_id], firing) for firing in oldest]
    return FiredTimers(found, UNSET if state == runs.ACTIVE else state)
