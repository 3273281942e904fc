"""The next times of timers with a cron line: which the leader has to tell, and how it does.

A timer that needs one is in an index by the time behind which the next one lies. The leader works the next one out and
says both. So what it says twice, or what a leader before it said too, changes nothing the second time, and what a
leader has not said the next one finds there.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.recurrence import WallMs
from runstate_statemachine.primitives.timers.state import AWAITING_SCHEDULE, TIMERS, Timer
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import Id, Request, Response
from runstate_statemachine.store.tables import Store


class ScheduleTimer(Request, frozen=True):
    """fire_at_ms: the first time behind after_ms; None when there is none. Wall time."""

    timer_id: Id
    after_ms: WallMs
    fire_at_ms: WallMs | None = None


class Scheduled(Response, frozen=True):
    """state: of the timer now. None for one that is gone."""

    timer_id: str
    state: str | None


@operation("timers.schedule", access=Access.SYSTEM, repeatable=True, events=("timer.fired", "timer.cancelled"))
def schedule(context: Context, request: ScheduleTimer) -> Scheduled:
    """The next time of a timer; one that has come already fires at once, and none ends the timer.

    Only ever proposed by a leader (`runstate_cluster.replica.cron_scheduler`). What the timer did not ask for, or no more, changes nothing.
    """
    timer = context.rows(TIMERS).get(request.timer_id)
    if timer is None or timer.space != context.space:
        return Scheduled(request.timer_id, None)
    fire_at_ms = request.fire_at_ms
    if timer.after_ms == request.after_ms and (fire_at_ms is None or request.after_ms < fire_at_ms):
        timer = timers.set_next(context, timer, fire_at_ms)
    return Scheduled(timer.id, timer.state)


def awaiting_schedule(store: Store) -> Iterator[Timer]:
    """The timers whose next time the leader has to tell, those that need it for longest first."""
    return store.rows(TIMERS).ordered(AWAITING_SCHEDULE, "")


def schedule_operation(timer: Timer, fire_at_ms: int | None) -> bytes:
    """The operation by which a leader tells a timer's next time, None for none."""
    request = ScheduleTimer(timer_id=timer.id, after_ms=timer.after_ms or 0, fire_at_ms=fire_at_ms)
    return encode_operation("timers.schedule", timer.space, SYSTEM, 0, None, msgspec.json.encode(request))
