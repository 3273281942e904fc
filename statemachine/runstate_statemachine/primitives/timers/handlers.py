"""The calls of the API that arm a timer, once or recurring, and look one up by its name. The rules are in `timers`.

A name is unique in its run: the first who asks for it arms the timer, everybody later gets that one with the time that
it was given first. The first time of a cron line is told by the node that takes the request, see `recurrence`.

The calls of the API on timers that are armed: poll, ack, cancel, wait. The rules are in `timers`.

Timers as they are shown. The rules are in `timers`.

Reads show the token of what has fired; they are the one exception to tokens never being shown.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Annotated, Literal, TypeAlias

from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import operation, query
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
from runstate_statemachine.primitives.timers.state import ARMED, FIRED, FIRINGS, TIMERS, Firing, Timer, next_fire_ms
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
    """fire_at: the time that it waits for; of one that has fired, the time that this was for. now: the cluster's wall
    time. token: of what has fired and nobody has acked, the oldest. fired_at: absent before it fired.

    Of a timer that recurs alone: every_seconds to missed as it was armed with; next_fire_at while something that has
    fired waits and the next time is known.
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
    """scope_state: how the run ended; absent while it is active."""

    timers: list[FiredTimer]
    scope_state: str | UnsetType = UNSET


def timer_view(view: View, timer: Timer) -> TimerView:
    """A timer by now."""
    state = timers.effective_state(view, timer)
    firing = next(timers.unacked_firings(view, timer), None) if state == FIRED else None
    next_ms = None if firing is None or timers.run_has_ended(view, timer) else next_fire_ms(timer)
    told = facts(timer.recurrence)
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
        every_seconds=told.get("everySeconds", UNSET),
        cron=told.get("cron", UNSET),
        time_zone=told.get("timeZone", UNSET),
        missed=told.get("missed", UNSET),
        next_fire_at=UNSET if next_ms is None else time_text(next_ms),
    )


def _displayed_fire_ms(timer: Timer) -> int:
    """The time that a reader should wait for; while the leader works it out, one that lets it look again soon."""
    return timer.fire_at_ms if timer.after_ms is None else timer.after_ms


def fired_timer(timer: Timer, firing: Firing) -> FiredTimer:
    """One firing, as a poll shows it."""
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
    """after_seconds: from now on. at: a time that has passed fires at once.

    every_seconds: again and again, for the first time at the time given, or so many seconds from now on. cron: at the
    times of a cron line of five fields, in time_zone (of the IANA database, UTC by default). missed: what happens to
    times that nobody was there for, SKIP (default) or CATCH_UP. first_ms: of the cron line, filled in by the node.
    """

    scope_id: Id
    after_seconds: AfterSeconds | None = None
    at: Time | None = None
    every_seconds: EverySeconds | None = None
    cron: Cron | None = None
    time_zone: TimeZone | None = None
    missed: Missed | None = None
    first_ms: WallMs = 0


class DeclareTimer(CreateTimer, frozen=True, kw_only=True):
    """As CreateTimer. Without a time it only looks up."""

    name: Name


ERRORS = (NOT_FOUND, SCOPE_CANCELLED, DEADLINE_EXCEEDED)
EVENTS = ("timer.created", "timer.fired")


@operation("timers.create", "POST /timers", errors=ERRORS, events=EVENTS, front_fields=("first_ms",))
def create(context: Context, request: CreateTimer) -> TimerView:
    """Arm a timer without a name in a run, for one time or for many.

    `afterSeconds` or `at` is one time. `everySeconds` recurs, for the first time at the time given beside it or so many
    seconds from now on; `cron` does at the times of a line of five fields in `timeZone`, a name of the IANA database
    and UTC by default. Each firing has a token of its own and is acked by itself. `missed` says what becomes of times
    that nobody was there for. With SKIP, the default, one firing waits for its ack, and the next time is the first one
    after that. With CATCH_UP each time fires, however late, and up to 100 firings wait.
    """
    return _arm(context, request, None)


def _look_up(view: View, request: DeclareTimer) -> TimerView | None:
    scope = runs.find(view, request.scope_id)
    timer = timers.find_by_name(view, scope.id, request.name)
    named = (request.after_seconds, request.at, request.every_seconds, request.cron, request.time_zone, request.missed)
    names_a_time = any(time is not None for time in named)
    if timer is None:
        if not names_a_time:
            raise ApiError(NOT_FOUND, f"there is no timer named {request.name!r} in scope {scope.id}")
        return None
    if names_a_time:
        _require_same(timer, _recurrence(request))
    return timer_view(view, timer)


def _require_same(timer: Timer, asked: Recurrence | None) -> None:
    """Raises CONFLICT when the timer recurs in another way. The first time that was asked for is not compared."""
    told, wanted = recurrence.facts(timer.recurrence), recurrence.facts(asked)
    differs = sorted(field for field in {**told, **wanted} if told.get(field) != wanted.get(field))
    if differs:
        what = ", ".join(f"{field} is {repr(told[field]) if field in told else 'not set'}" for field in differs)
        message = f"timer {timer.name!r} exists with other settings: {what}"
        raise ApiError(CONFLICT, message, differs=differs)


@operation(
    "timers.declare",
    "PUT /timers/by-name/{name}",
    repeatable=True,
    lookup=_look_up,
    errors=(*ERRORS, CONFLICT),
    events=EVENTS,
    front_fields=("first_ms",),
)
def declare(context: Context, request: DeclareTimer) -> TimerView:
    """Look a timer of a run up by its name, or arm it. One that exists keeps its time, whatever is asked for.

    Without a time one that does not exist is NOT_FOUND. CONFLICT: it exists, and recurs in another way.
    """
    return _arm(context, request, request.name)


def _arm(context: Context, request: CreateTimer, name: str | None) -> TimerView:
    scope = runs.require_active(context, request.scope_id)
    asked = _recurrence(request)
    timer = timers.arm(context, scope, name, _fire_at(context, request, asked), asked)
    context.mark_created()
    return timer_view(context, timer)


def _recurrence(request: CreateTimer) -> Recurrence | None:
    return recurrence.from_request(request.every_seconds, request.cron, request.time_zone, request.missed)


def _fire_at(view: View, request: CreateTimer, asked: Recurrence | None) -> int:
    """The first time."""
    if request.cron is not None:
        for field, given in (("afterSeconds", request.after_seconds), ("at", request.at)):
            if given is not None:
                raise ApiError(VALIDATION_FAILED, f"{field}: not together with cron")
        if not request.first_ms:
            raise ApiError(VALIDATION_FAILED, "firstMs: filled in by the node, above 0")
        return request.first_ms
    if request.at is not None:
        if request.after_seconds is not None:
            raise ApiError(VALIDATION_FAILED, "at: not together with afterSeconds")
        return time_ms(request.at)
    seconds = request.every_seconds if request.after_seconds is None else request.after_seconds
    if seconds is None:
        raise ApiError(VALIDATION_FAILED, "afterSeconds: it, `at`, `everySeconds` or `cron` is needed")
    return view.wall_now_ms + seconds * 1000


POLLED_MAX = 10_000


class PollTimers(Request, frozen=True):
    """wait_ms: how long to wait for a firing when there is none. limit: rows at most."""

    scope_id: Id
    wait_ms: WaitMs = 0
    limit: Annotated[int, Meta(ge=1, le=POLLED_MAX)] = POLLED_MAX


class AckTimer(Request, frozen=True):
    timer_id: Id
    token: Token


class CancelTimer(Request, frozen=True):
    timer_id: Id


class GetTimer(Request, frozen=True):
    """wait_ms: how long to wait while it is armed."""

    timer_id: Id
    wait_ms: WaitMs = 0


# ---------------------------------------------------------------------- what has fired


@operation(
    "timers.ack",
    "POST /timers/{timerId}/ack",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND, CONFLICT),
    events=("timer.acked",),
)
def ack(context: Context, request: AckTimer) -> TimerView:
    """Take what has fired, so that nobody is shown it any more; a repeat with the same token changes nothing.

    CONFLICT: the token is another one, or there is nothing to take.
    """
    timer = timers.find(context, request.timer_id)
    state = timers.effective_state(context, timer)
    if request.token in timer.acked_tokens:
        return timer_view(context, timer)
    if state != FIRED:
        raise ApiError(CONFLICT, f"timer {timer.id} is {state}: there is nothing to ack", state=state)
    firing = next((one for one in timers.unacked_firings(context, timer) if one.token == request.token), None)
    if firing is None:
        raise ApiError(CONFLICT, f"token: not the one with which timer {timer.id} fired", state=state)
    return timer_view(context, timers.ack(context, timer, firing))


@operation(
    "timers.cancel",
    "POST /timers/{timerId}/cancel",
    repeatable=True,
    urgent=True,
    errors=(NOT_FOUND,),
    events=("timer.cancelled",),
)
def cancel(context: Context, request: CancelTimer) -> TimerView:
    """Cancel a timer that is armed, or has fired and was not acked. One that has ended stays as it is.

    One that recurs fires no more, and nothing that it fired can be acked.
    """
    timer = timers.find(context, request.timer_id)
    if timers.effective_state(context, timer) in (ARMED, FIRED):
        timer = timers.cancel(context, timer)
    return timer_view(context, timer)


# ---------------------------------------------------------------------- looking


def _topics(view: View, request: GetTimer) -> Sequence[Topic]:
    timer = view.rows(TIMERS).get(request.timer_id)
    lineage = [] if timer is None else runs.lineage_topics(view, timer.scope_id)
    return [(TIMERS.name, request.timer_id), *lineage]


@query(
    "timers.get",
    "GET /timers/{timerId}",
    errors=(NOT_FOUND,),
    topics=_topics,
    settled=lambda answer: answer.state != ARMED,
)
def get(view: View, request: GetTimer) -> TimerView:
    """A timer as it is. Waits until it fires, or its run ends."""
    return timer_view(view, timers.find(view, request.timer_id))


def _poll_topics(view: View, request: PollTimers) -> Sequence[Topic]:
    return [(FIRINGS.name, request.scope_id), *runs.lineage_topics(view, request.scope_id)]


@query(
    "timers.poll",
    "POST /timers/poll",
    errors=(NOT_FOUND,),
    topics=_poll_topics,
    settled=lambda answer: bool(answer.timers) or answer.scope_state is not UNSET,
)
def poll(view: View, request: PollTimers) -> FiredTimers:
    """What has fired in exactly that run and nobody has acked, the oldest first, at most 10,000; to every caller.

    Waits while there is nothing, until the run ends.
    """
    scope = runs.find(view, request.scope_id)
    state = runs.effective(view, scope)
    rows = view.rows(TIMERS)
    oldest = islice(timers.unacked_in_run(view, scope.id), request.limit)
    found = [fired_timer(rows[firing.timer_id], firing) for firing in oldest]
    return FiredTimers(found, UNSET if state == runs.ACTIVE else state)
