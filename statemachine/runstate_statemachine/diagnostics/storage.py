"""Report when a space will be full, what fills it and how long it keeps ended runs: the query, and its two alerts.

The forecast extends the growth of the last day in a straight line. It does not foresee the expiry of results.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from heapq import nlargest
from operator import attrgetter
from typing import Any, Literal, TypeAlias

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.diagnostics.alert_types import Finding, Trouble, format_duration
from runstate_statemachine.primitives.budgets import spending
from runstate_statemachine.primitives.histories import records as histories
from runstate_statemachine.primitives.once import state as once
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import ENDED_USAGE, UNSETTLED_USAGE
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.primitives.streams import state as streams
from runstate_statemachine.runs import retention
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import Request, Response, time_text
from runstate_statemachine.store.tables import Breakdown, Table, Usage
from runstate_statemachine.tenancy import spaces, usage_history
from runstate_statemachine.tenancy.spaces import DAY_MS, SPACES

CONSUMERS_MAX = 5
COMPARED_MAX = 1_000  # of the largest parts of each kind
MEASURED_MIN_MS = 60_000  # a forecast needs this much history, and an alert needs `usage_history.INTERVAL_MS`
FORECAST_MAX_MS = 365 * DAY_MS
HELD_PERMILLE = range(850, 911)  # where the automatic purge holds the usage; it deletes whole runs
ALERT_MS = 7 * DAY_MS  # before the space is full

Unit: TypeAlias = Literal["records", "bytes"]
ConsumerKind: TypeAlias = Literal[
    "QUEUE", "BACKLOG", "STEPS", "SENT", "STREAMS", "FUNCTION", "RUNS", "ENDED_RUNS", "SPENDING", "OTHER"
]

_DESCRIPTIONS = {
    "QUEUE": "the finished jobs of queue {name!r} in run {run!r}",
    "BACKLOG": "the unfinished jobs of queue {name!r} in run {run!r}",
    "STEPS": "the recorded steps of the jobs of queue {name!r} in run {run!r}",
    "SENT": "the messages sent to the jobs of queue {name!r} in run {run!r}",
    "STREAMS": "the streams of the jobs of queue {name!r} in run {run!r}",
    "FUNCTION": "the results of function {name!r} in run {run!r}",
    "RUNS": "the active child runs of run {run!r}",
    "ENDED_RUNS": "the ended child runs of run {run!r}",
    "SPENDING": "the spending totals of run {run!r} and its child runs",
}
_PURGE_DAYS = 2  # a much shorter age would also delete `once` results that are still in use
_PURGE = f"run `runstate purge {{id}} --results-older-than {_PURGE_DAYS}d`"
_EXPIRE = f"set or shorten its `ttl=`, or {_PURGE}"
_END_JOBS = f"they shrink when a job succeeds, and are deleted with it; {_EXPIRE}"
_REMEDIES = {
    "QUEUE": _EXPIRE,
    "BACKLOG": "add workers, or set a backlog limit",
    "STEPS": _END_JOBS,
    "SENT": _END_JOBS,
    "STREAMS": "each is deleted an hour after its job has succeeded; shorten `keep_history=`, or omit `stream=True`",
    "FUNCTION": _EXPIRE,
    "RUNS": "finish each child run, or give it a deadline",
    "ENDED_RUNS": f"to delete them before their retention is over, {_PURGE}",
    "SPENDING": f"they are deleted with their runs; {_PURGE}",
}
_SHORTAGES = {
    "space_full": ("room in the space", "to raise its limits"),
    "low_memory": ("memory", "to give the nodes more"),
}
_OTHER_DESCRIPTION = "other records, such as the reservations and stored responses of recent calls"
_OTHER_REMEDY = "wait 15 minutes, after which most are deleted, or ask the operator to raise the limit"


class GetStorage(Request, frozen=True):
    pass


class Consumer(Response, frozen=True):
    """What uses a part of the storage.

    QUEUE: the ended tasks and messages of the queue `name`, in the top-level run `scopeId` and its descendants.
    BACKLOG: the same for those that have not ended.
    STEPS, SENT: the records and the messages in the histories of all those tasks.
    STREAMS: their streams.
    FUNCTION: the `once` keys there that start with `name` and a colon. `name` is empty for keys without a colon.
    RUNS, ENDED_RUNS: the active or ended children of the run `scopeId`, without their contents.
    SPENDING: the totals of the top-level run `scopeId` and its descendants, by budget and model.
    OTHER: all records of no such kind. `scopeId` and `run` are null.

    `run` is the run's name, or else its ID. `description` and `remedy` are for people.
    """

    kind: ConsumerKind
    scope_id: str | None
    run: str | None
    run_active: bool
    name: str
    records: int
    bytes: int
    description: str
    remedy: str


class Storage(Response, frozen=True):
    """A space's storage, its growth and its largest consumers.

    `recordsPerDay` and `bytesPerDay` are the growth since `measuredSince`, which is at most 25 hours ago. They are null
    without a minute of history. `fullAt` is when the limit `limitedBy` is reached at that rate. It is null if that
    takes over a year, or while the automatic purge holds the space's size. `forecast` says this for people. `consumers`
    are the largest by `limitedBy`.

    All runs that ended in the last `retentionSeconds` were kept, apart from purges on request. If the automatic purge
    has shortened that, `retentionShortenedBy` is `space_full` or `low_memory`. `retention` says this for people.
    """

    now: str
    records: int
    max_records: int
    bytes: int
    max_bytes: int
    measured_since: str | None
    records_per_day: int | None
    bytes_per_day: int | None
    limited_by: Unit
    full_at: str | None
    forecast: str
    consumers: list[Consumer]
    retention_seconds: int
    retention_shortened_by: str | None
    retention: str


@dataclass(frozen=True, slots=True)
class _Trend:
    """The usage of one limit. `per_day` is None if it is unknown."""

    unit: Unit
    used: int
    most: int
    per_day: int | None

    @property
    def permille(self) -> int:
        return 1000 * self.used // self.most

    @property
    def full_in_ms(self) -> int:
        """The time until the limit is reached, at most FORECAST_MAX_MS."""
        if self.used >= self.most:
            return 0
        if self.per_day is None or self.per_day <= 0:
            return FORECAST_MAX_MS
        return min((self.most - self.used) * DAY_MS // self.per_day, FORECAST_MAX_MS)


class _Forecast:
    """The forecast of the request's space. `full_in_ms` is None if the space is not expected to fill."""

    def __init__(self, view: View) -> None:
        self._view = view
        settings, (records, size) = view.rows(SPACES)[view.space].settings, spaces.usage_of(view, view.space)
        since_ms, records_then, size_then = next(iter(usage_history.recent(view)), (view.read_now_ms, 0, 0))
        self.measured_ms = view.read_now_ms - since_ms
        self.records = _Trend("records", records, settings.max_records, self._per_day(records - records_then))
        self.bytes = _Trend("bytes", size, settings.max_bytes, self._per_day(size - size_then))
        self.limit = min(self.records, self.bytes, key=lambda trend: (trend.full_in_ms, -trend.permille))
        self._purges = settings.purges_automatically and view.rows(RUNS).count(runs.PURGEABLE, view.space) > 0
        self._held = self._purges and self.limit.permille in HELD_PERMILLE
        self._held_by_memory = self._purges and retention.shortened_by_memory(view) is not None
        held = self._held or (self._held_by_memory and self.limit.full_in_ms > 0)
        self.full_in_ms = None if held or self.limit.full_in_ms == FORECAST_MAX_MS else self.limit.full_in_ms

    def _per_day(self, growth: int) -> int | None:
        return None if self.measured_ms < MEASURED_MIN_MS else growth * DAY_MS // self.measured_ms

    def text(self) -> str:
        if self.full_in_ms == 0:
            return f"the space is full, with {self.limit.used:,} {self.limit.unit}"
        if self._held:
            return f"the space stays near {spaces.PURGE_PERCENT}% by purging its oldest ended runs early"
        if self._held_by_memory:
            return "the nodes' memory limits the space, so it purges its oldest ended runs early"
        if self.limit.per_day is None:
            return "there is no recent growth to make a forecast from"
        rate = f"at the rate of the last {format_duration(self.measured_ms).removeprefix('1 ')}"
        if self.full_in_ms is None:
            return f"{rate}, the space will not be full within a year"
        unless = f", unless purging ended runs at {spaces.PURGE_PERCENT}% makes room" if self._purges else ""
        return f"{rate}, the space will be full in {format_duration(self.full_in_ms)}{unless}"

    def consumers(self) -> list[Consumer]:
        """Return the largest consumers of the limit that is reached first."""
        view, unit = self._view, self.limit.unit
        totals = [view.rows(table).breakdown(index).totals.get(view.space, Usage()) for _, table, index in _SOURCES]
        largest = nlargest(CONSUMERS_MAX, _large_parts(view, unit), lambda part: (getattr(part[3], unit), part[:3]))
        found = [one for part in largest if (one := _consumer(view, *part)) is not None]
        if records := self.records.used - sum(usage.records for usage in totals):
            size = max(self.bytes.used - sum(usage.bytes for usage in totals), 0)
            found.append(Consumer("OTHER", None, None, True, "", records, size, _OTHER_DESCRIPTION, _OTHER_REMEDY))
        return sorted(found, key=attrgetter(unit), reverse=True)


def _consumer(view: View, kind: ConsumerKind, scope_id: str, name: str, usage: Usage) -> Consumer | None:
    """Describe a part, unless its run is being purged."""
    run = view.rows(RUNS).get(scope_id)
    if run is None or runs.is_purged(view, run):
        return None
    queue = view.rows(QUEUES).get(name) if kind in ("QUEUE", "BACKLOG", "STEPS", "SENT", "STREAMS") else None
    label, active = name.removesuffix(":") if queue is None else queue.name, runs.ended(view, run) is None
    words = {"name": label, "run": run.name or run.id, "id": run.id}
    description = _DESCRIPTIONS[kind].format(**words)
    remedy = (_REMEDIES[kind] if active else "run `runstate purge {id}`").format(**words)
    kept_ms, _ = retention.achieved(view)
    if active and kind in ("ENDED_RUNS", "SPENDING") and kept_ms <= _PURGE_DAYS * DAY_MS:
        remedy = f"no purge is needed, since ended runs are kept for only {format_duration(kept_ms)}"
    return Consumer(kind, run.id, words["run"], active, label, usage.records, usage.bytes, description, remedy)


_SOURCES: tuple[tuple[ConsumerKind, Table[Any], Breakdown[Any]], ...] = (
    ("QUEUE", MESSAGES, ENDED_USAGE),
    ("BACKLOG", MESSAGES, UNSETTLED_USAGE),
    ("STEPS", histories.RECORDS, histories.RECORD_USAGE),
    ("SENT", histories.SENT, histories.MESSAGE_USAGE),
    ("STREAMS", streams.STREAMS, streams.USAGE),
    ("FUNCTION", once.ONCE, once.USAGE),
    ("SPENDING", spending.BY_RUN, spending.USAGE),
    ("RUNS", RUNS, runs.ACTIVE_USAGE),
    ("ENDED_RUNS", RUNS, runs.ENDED_USAGE),
)


def _large_parts(view: View, unit: Unit) -> Iterator[tuple[ConsumerKind, str, str, Usage]]:
    """Yield each large consumer's kind, run ID, queue ID or key prefix, and usage."""
    for kind, table, index in _SOURCES:
        for part, usage in view.rows(table).breakdown(index).largest(view.space, unit, COMPARED_MAX):
            scope_id, name = part if isinstance(part, tuple) else (part, "")
            yield kind, scope_id, name, usage


@query("ops.storage", "GET /ops/storage", permissions=READ)
def get(view: View, request: GetStorage) -> Storage:
    """Get the space's storage, a forecast of when it will be full, and the queues and functions that use the most."""
    forecast, now_ms = _Forecast(view), view.read_now_ms
    records, size = forecast.records, forecast.bytes
    kept_ms, cause = retention.achieved(view)
    return Storage(
        now=time_text(now_ms),
        records=records.used,
        max_records=records.most,
        bytes=size.used,
        max_bytes=size.most,
        measured_since=None if records.per_day is None else time_text(now_ms - forecast.measured_ms),
        records_per_day=records.per_day,
        bytes_per_day=size.per_day,
        limited_by=forecast.limit.unit,
        full_at=None if forecast.full_in_ms is None else time_text(now_ms + forecast.full_in_ms),
        forecast=forecast.text(),
        consumers=forecast.consumers(),
        retention_seconds=kept_ms // 1000,
        retention_shortened_by=cause,
        retention=_retention_text(view, kept_ms, cause),
    )


def _retention_text(view: View, kept_ms: int, cause: str | None) -> str:
    kept, planned = format_duration(kept_ms), format_duration(retention.planned_ms(view))
    if cause is None:
        return f"ended runs are kept for {planned}"
    shortage, remedy = _SHORTAGES[cause]
    if retention.persists(view, cause):
        return f"ended runs are kept for {kept} instead of {planned}, for lack of {shortage}; ask the operator {remedy}"
    return f"ended runs are kept for {planned}, but those older than {kept} were purged for lack of {shortage}"


def scan_retention(view: View) -> Iterator[Finding]:
    """Yield an alert if low memory shortens the retention of ended runs."""
    if (kept_ms := retention.shortened_by_memory(view)) is not None:
        name, text = view.rows(SPACES)[view.space].name, _retention_text(view, kept_ms, "low_memory")
        alert = Trouble(kind="RETENTION", severity="warn", id=view.space, name=name, message=text)
        yield Finding("RETENTION", None, view.space, lambda: alert)


def scan(view: View) -> Iterator[Finding]:
    """Yield an alert if the space is full, or an active run is about to fill it."""
    forecast = _Forecast(view)
    left_ms = forecast.full_in_ms
    if left_ms is None or left_ms > ALERT_MS or (left_ms and forecast.measured_ms < usage_history.INTERVAL_MS):
        return
    largest = next(iter(forecast.consumers()), None)
    if left_ms and largest is not None and not largest.run_active:
        return
    cause = "" if largest is None else f"; the largest part is {largest.description}: {largest.remedy}"
    alert = Trouble(
        kind="STORAGE",
        severity="warn" if left_ms else "bad",
        id=view.space,
        name=view.rows(SPACES)[view.space].name,
        message=forecast.text() + cause,
        scope_id=UNSET if largest is None else largest.scope_id or UNSET,
        until=time_text(view.read_now_ms + left_ms) if left_ms else UNSET,
    )
    yield Finding("STORAGE", None, view.space, lambda: alert)
