"""The calls of the API that arm a timer, once or recurring, and look one up by its name. The rules are in `timers`.

A name is unique in its run: the first who asks for it arms the timer, everybody later gets that one with the time that
it was given first. The first time of a cron line is told by the node that takes the request, see `recurrence`.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta

from statemachine import recurrence, scopes, timers
from statemachine.context import Context, View
from statemachine.declare import operation
from statemachine.errors import CONFLICT, DEADLINE_EXCEEDED, NOT_FOUND, SCOPE_CANCELLED, VALIDATION_FAILED, Refused
from statemachine.recurrence import Cron, EverySeconds, Missed, Recurrence, TimeZone, WallMs
from statemachine.timer_records import Timer
from statemachine.timer_views import TimerView, timer_view
from statemachine.types import Id, Name, Request, Time, time_ms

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
    return _armed(context, request, None)


def _found(view: View, request: DeclareTimer) -> TimerView | None:
    scope = scopes.find(view, request.scope_id)
    timer = timers.named(view, scope.id, request.name)
    named = (request.after_seconds, request.at, request.every_seconds, request.cron, request.time_zone, request.missed)
    names_a_time = any(time is not None for time in named)
    if timer is None:
        if not names_a_time:
            raise Refused(NOT_FOUND, f"there is no timer named {request.name!r} in scope {scope.id}")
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
        raise Refused(CONFLICT, message, differs=differs)


@operation(
    "timers.declare",
    "PUT /timers/by-name/{name}",
    repeatable=True,
    lookup=_found,
    errors=(*ERRORS, CONFLICT),
    events=EVENTS,
    front_fields=("first_ms",),
)
def declare(context: Context, request: DeclareTimer) -> TimerView:
    """Look a timer of a run up by its name, or arm it. One that exists keeps its time, whatever is asked for.

    Without a time one that does not exist is NOT_FOUND. CONFLICT: it exists, and recurs in another way.
    """
    return _armed(context, request, request.name)


def _armed(context: Context, request: CreateTimer, name: str | None) -> TimerView:
    scope = scopes.require_active(context, request.scope_id)
    asked = _recurrence(request)
    timer = timers.arm(context, scope, name, _fire_at(context, request, asked), asked)
    context.mark_created()
    return timer_view(context, timer)


def _recurrence(request: CreateTimer) -> Recurrence | None:
    return recurrence.asked_for(request.every_seconds, request.cron, request.time_zone, request.missed)


def _fire_at(view: View, request: CreateTimer, asked: Recurrence | None) -> int:
    """The first time."""
    if request.cron is not None:
        for field, given in (("afterSeconds", request.after_seconds), ("at", request.at)):
            if given is not None:
                raise Refused(VALIDATION_FAILED, f"{field}: not together with cron")
        if not request.first_ms:
            raise Refused(VALIDATION_FAILED, "firstMs: filled in by the node, above 0")
        return request.first_ms
    if request.at is not None:
        if request.after_seconds is not None:
            raise Refused(VALIDATION_FAILED, "at: not together with afterSeconds")
        return time_ms(request.at)
    seconds = request.every_seconds if request.after_seconds is None else request.after_seconds
    if seconds is None:
        raise Refused(VALIDATION_FAILED, "afterSeconds: it, `at`, `everySeconds` or `cron` is needed")
    return view.wall_now_ms + seconds * 1000
