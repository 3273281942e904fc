"""The `events`, `emit` and `status` verbs: follow a run's events, add to them, and read its current state."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.shutdown import Event
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import (
    WAIT_SECONDS,
    AsyncEvents,
    BlockingEvents,
    FetchPage,
    Page,
    next_page,
    oldest_page,
    with_gap_warning,
)
from runstate.durable.engine.calls import run_blocking
from runstate.durable.fake_routine import fake_routine
from runstate.durable.state.routines import keeping_busy
from runstate.errors import AuthError
from runstate.runs.implicit_steps import unless_recorded
from runstate.runs.observing.event_log import BlockingEventsAPI, join_types
from runstate.runs.observing.events import RunEvent, emit, event_fields, run_event
from runstate.runs.owners import check_run
from runstate.runs.placement import home_of
from runstate.runs.run import Run, Verbs
from runstate.runs.status import RunDetails, fetch_run_details

_STATES = {"ACTIVE": "running", "CANCELLED": "stopped", "COMPLETED": "finished", "EXPIRED": "expired"}


@dataclass(frozen=True)
class RunState:
    """The state of a run.

    Attributes:
        state: `"running"`, `"stopped"`, `"finished"` or `"expired"`. A run also ends when an ancestor ends.
        deadline: When the run expires, or `None`.
    """

    id: str
    name: str
    state: str
    deadline: datetime | None


@dataclass(frozen=True)
class WorkerStatus:
    """A worker that holds leases in a run.

    Attributes:
        worker: The worker's name.
        holding: The number of leases that it holds.
        lease_expires_at: When its first lease expires unless it is renewed.
    """

    worker: str
    holding: int
    lease_expires_at: datetime | None


@dataclass(frozen=True)
class Waiting:
    """A client in a wait queue.

    Attributes:
        kind: `"slots"`, `"limit"`, `"budget"` or `"claim"`.
        name: The name of the pool, quota or budget, or the claim's key.
        units: The number of units requested, or 1 for a budget or claim.
    """

    kind: str
    name: str
    units: int


@dataclass(frozen=True)
class RunStatus:
    """The result of `runstate.status()`. Both lists are empty if the API key lacks the `read` permission.

    Attributes:
        run: The run's state.
        workers: The workers that hold leases in the run or its descendants.
        waiting: The clients that are waiting in the run or its descendants.
    """

    run: RunState
    workers: list[WorkerStatus]
    waiting: list[Waiting]


def _page_fetcher(run: Run, types: str | Iterable[str] | None, stop: Event | None) -> FetchPage:
    wanted = join_types(types)

    async def ask(cursor: str | None) -> Page | None:
        run_id = (await run.info()).id
        query = drop_none(types=wanted, scopeId=run_id)
        if cursor != "start":
            return await next_page(run.space, query, cursor, WAIT_SECONDS, stop)
        page = await oldest_page(run.space, query, stop)
        if page is not None and page.get("incomplete"):
            return with_gap_warning(page, f"run {run_id}")
        return page

    return ask


async def _status(run: Run) -> RunStatus:
    info = await run.info()
    workers: list[WorkerStatus] = []
    waiting: list[Waiting] = []
    try:
        found = await fetch_run_details(run.space, info.id)
    except AuthError:
        scope = (await run.space.request("GET", f"/scopes/{info.id}")).body
    else:
        scope = dict(found["run"])
        workers = [
            WorkerStatus(worker["holder"], len(worker["keys"]), datetime.fromisoformat(worker["earliestLeaseExpiry"]))
            for worker in found["workers"]
        ]
        waiting = _waiting(found)
    deadline = None if scope["deadline"] is None else datetime.fromisoformat(scope["deadline"])
    state = RunState(info.id, scope["name"] or info.name, _STATES[scope["effective"]], deadline)
    return RunStatus(state, workers, waiting)


def _waiting(found: RunDetails) -> list[Waiting]:
    return [
        *(Waiting("slots", waiter["permit"], waiter["units"]) for waiter in found["waiting"]),
        *(Waiting("limit", waiter["allowance"], waiter["units"]) for waiter in found["waitingAllowances"]),
        *(Waiting("claim", waiter["key"], 1) for waiter in found["waitingClaims"]),
        *(Waiting("budget", waiter["budget"], 1) for waiter in found["waitingBudgets"]),
    ]


class RunEvents(BlockingEventsAPI):
    """The value of `Runstate.events`. Call it for the run's events, or use `list` and `watch` for the space's."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.space)
        self._run = run

    def __call__(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None, after: str | None = None
    ) -> BlockingEvents[RunEvent]:
        """Iterate over the events of the run and its descendants, in order and without gaps or duplicates.

        Without `after`, it starts at the time of this call, and `aevents` at its first iteration.

        Args:
            types: Only events of these types, such as `"task.failed"`. Defaults to all.
            signal: An `asyncio.Event` or `threading.Event` that ends the iteration.
            after: The `cursor` of an event to resume after, or `"start"` for all retained events of the run. With
                `"start"`, it logs one warning if the space has already dropped the run's first events.

        Raises:
            CursorExpiredError: The reader fell so far behind that the next events are no longer retained. Call
                `events()` again to continue from the present.

        Example:
            for event in runstate.events(types=["task.failed"]):
                print(event.at, event.data)
        """
        return BlockingEvents(_page_fetcher(self._run.current(), types, signal), run_event, after)


class WatchVerbs(Verbs):
    """Mixin that adds `events`, `emit` and `status` to `Runstate`."""

    @property
    def events(self) -> RunEvents:
        """Call `events()` to follow the run's events. `events.watch()` and `events.list()` cover the whole space."""
        return RunEvents(self._run)

    def aevents(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None, after: str | None = None
    ) -> AsyncEvents[RunEvent]:
        """Async version of `events()`, for `async for`. Without `after`, it starts at the first iteration."""
        return AsyncEvents(_page_fetcher(self._run.current(), types, signal), run_event, after)

    def emit(self, type: str, data: object = None) -> str:
        """Add an application event to the run, and return its cursor.

        In a queue handler, the event also names the job, and `Job.status` shows the latest one. Each event is a
        replicated write, so use it for progress, not for every token of a stream. The replay of a durable
        job does not add it again.

        Args:
            type: Up to 64 letters, digits, `_`, `:` and `-`, starting with a letter.
            data: A mapping, a dataclass or a model, of at most 4,096 bytes as JSON. Readers get a `dict`.

        Raises:
            ConfigError: The type is invalid, or the data is not a JSON object.
            ValidationError: The data is too large.
            LeaseLostError: The calling handler has lost its job, for example because that was cancelled.
            StoppedError: The run has ended.

        Example:
            runstate.emit("progress", {"read": 3, "total": 8})
        """
        return run_blocking(self._emit(event_fields(type, data), blocking=True))

    async def aemit(self, type: str, data: object = None) -> str:
        """Async version of `emit`."""
        return await self._emit(event_fields(type, data), blocking=False)

    async def _emit(self, fields: dict[str, Any], *, blocking: bool) -> str:
        if (fake := fake_routine()) is not None:
            return fake.emit(fields)
        identity = ["emit", fields["type"], fields["payload"]]
        run = home_of(check_run(self._run.current(), "emit"), *identity)
        with run.monitor(), keeping_busy("emit"):
            return await unless_recorded(run, identity, lambda: emit(run, fields), blocking=blocking, at_once=True)

    def status(self) -> RunStatus:
        """Return the run's state, its workers and its waiters. This also works after the run has ended."""
        return run_sync(_status(self._run.current()))

    async def astatus(self) -> RunStatus:
        """Async version of `status`."""
        return await run_async(_status(self._run.current()))
