"""Export timers and schedules.

A schedule has its next time as `at`, so a time that passes during the move fires at the import. One that waits for its
previous task has the time that it skipped. The new cluster skips that time too, and waits for the same task.
"""

from collections.abc import Iterator
from operator import attrgetter

import msgspec
from msgspec import Raw

from runstate_api.cli.export.export_file import Line
from runstate_api.cli.export.line_fields import option_fields, optional_time, plain, space_records, without_none
from runstate_cluster.replica.schedulers import cron
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues.operations.requirements import Requirements
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.timers import recurrence
from runstate_statemachine.primitives.timers.handlers import timer_view
from runstate_statemachine.primitives.timers.scheduled_tasks import ScheduledTask
from runstate_statemachine.primitives.timers.state import ARMED, FIRED, TIMERS, Timer, find_by_name


def timer_lines(view: View, runs: set[str]) -> Iterator[Line]:
    """Yield the timers and schedules of the given runs, oldest first."""
    for timer in sorted(space_records(view, TIMERS), key=attrgetter("id")):
        if timer.scope_id not in runs:
            continue
        if timer.task is not msgspec.UNSET:
            if timer.state == ARMED:
                yield _schedule_line(view, timer, timer.task)
            continue
        shown = plain(timer_view(view, timer))
        exported = ("id", "scopeId", "name", "fireAt", "everySeconds", "cron", "timeZone", "missed")
        line = {"type": "timer", **{name: shown[name] for name in exported if name in shown}}
        if timer.temporary:
            line["temporary"] = True
        if shown["state"] in (ARMED, FIRED):
            yield line
        elif timer.name is not None and find_by_name(view, timer.scope_id, timer.name) == timer:
            yield line | {"state": shown["state"]}


def _schedule_line(view: View, timer: Timer, scheduled: ScheduledTask) -> Line:
    task, times = scheduled.new_task, recurrence.facts(timer.recurrence)
    return without_none(
        type="schedule",
        id=timer.id,
        scopeId=timer.scope_id,
        mailboxId=scheduled.mailbox_id,
        name=timer.name,
        **{name: times.get(name) for name in ("everySeconds", "cron", "timeZone")},
        at=optional_time(_next_ms(timer)),
        lastTaskKey=scheduled.last_key or None,
        payload=None if task.input is msgspec.UNSET else Raw(bytes(task.input)),
        requirements=None if task.requirements is None else _without_deleted(view, task.requirements),
        **option_fields(task),
    )


def _next_ms(timer: Timer) -> int | None:
    """Return a schedule's next time, even if the leader had yet to compute it, or None to leave that to the import."""
    if timer.after_ms is None:
        return timer.fire_at_ms
    assert timer.recurrence is not None, timer
    try:
        return cron.next_ms(timer.recurrence.cron or "", timer.recurrence.time_zone or "", timer.after_ms)
    except cron.CronError:  # this machine may lack the time zone
        return None


def _without_deleted(view: View, needs: Requirements) -> Line | None:
    """Return requirements without deleted resources. If all were deleted, those of the queue apply, as for a task."""
    left = Requirements(
        pools=tuple(one for one in needs.pools if pools.find_by_name(view, one.name)),
        quotas=tuple(one for one in needs.quotas if quotas.find_by_name(view, one.name)),
        budgets=tuple(one for one in needs.budgets if budgets.find_by_name(view, one.name)),
    )
    return None if left == Requirements() != needs else dict(plain(left))
