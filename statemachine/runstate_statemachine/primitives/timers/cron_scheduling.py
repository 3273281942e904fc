"""The operation by which the leader supplies the next time of a cron timer.

A timer that needs its next time is indexed by `after_ms`. The leader computes the first time after that, and proposes
both values. A duplicate proposal, including one from a previous leader, therefore changes nothing. A new leader finds
the unscheduled timers in the index.
"""

from collections.abc import Iterator

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Access, operation
from runstate_statemachine.primitives.timers import state as timers
from runstate_statemachine.primitives.timers.recurrence import OffsetMs, WallMs
from runstate_statemachine.primitives.timers.state import AWAITING_SCHEDULE, TIMERS, Timer
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import Id, Request, Response
from runstate_statemachine.store.tables import Store


class ScheduleTimer(Request, frozen=True):
    """Set `fire_at_ms` as the first wall time after `after_ms`, or None if the schedule has no further times.

    `offset_ms` is the UTC offset of a queue's schedule at that time.
    """

    timer_id: Id
    after_ms: WallMs
    fire_at_ms: WallMs | None = None
    offset_ms: OffsetMs | UnsetType = UNSET


class Scheduled(Response, frozen=True):
    """The resulting state of the timer, or None if the timer no longer exists."""

    timer_id: str
    state: str | None


@operation(
    "timers.schedule",
    access=Access.SYSTEM,
    idempotent=True,
    events=("timer.cancelled", *timers.SCHEDULE_EVENTS),
    later_fields={"offset_ms": 9},
)
def schedule(context: Context, request: ScheduleTimer) -> Scheduled:
    """Set the next time of a cron timer. A past time fires immediately, and no time ends the timer.

    Only the leader proposes this (`runstate_cluster.replica.schedulers.cron_scheduler`). It has no effect unless
    `after_ms` matches the timer's.
    """
    timer = context.rows(TIMERS).get(request.timer_id)
    if timer is None or timer.space != context.space:
        return Scheduled(request.timer_id, None)
    fire_at_ms = request.fire_at_ms
    if timer.after_ms == request.after_ms and (fire_at_ms is None or request.after_ms < fire_at_ms):
        if timer.task is not UNSET:
            timer = replace(timer, task=replace(timer.task, offset_ms=request.offset_ms))
        timer = timers.set_next(context, timer, fire_at_ms)
    return Scheduled(timer.id, timer.state)


def awaiting_schedule(store: Store) -> Iterator[Timer]:
    """Iterate over the timers whose next time the leader must compute, longest waiting first."""
    return store.rows(TIMERS).ordered(AWAITING_SCHEDULE, "")


def schedule_operation(timer: Timer, fire_at_ms: int | None, offset_ms: int = 0) -> bytes:
    """Encode the operation that sets a timer's next time. None means that there is no further time."""
    request = ScheduleTimer(timer.id, timer.after_ms or 0, fire_at_ms, offset_ms or UNSET)
    return encode_operation("timers.schedule", timer.space, SYSTEM, 0, None, msgspec.json.encode(request))
