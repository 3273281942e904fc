"""Watching a run: what happens in it, and how it stands.

for event in runstate.events(types=["task.failed"]):
    print(event.at, event.data)
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from runstate._operations.event_stream import (
    WAIT_SECONDS,
    AsyncEvents,
    BlockingEvents,
    FetchPage,
    Page,
    WatchedEvent,
    next_page,
)
from runstate._runtime.loop import run_async, run_sync
from runstate._runtime.shutdown import Event
from runstate._runtime.timestamps import from_rfc3339
from runstate._transport.retrying import drop_none
from runstate.errors import AuthError
from runstate.handles.diagnostics import RunDetails, fetch_run_details
from runstate.handles.events import BlockingEventsAPI, join_types
from runstate.verbs.runs import Run, Verbs

_STATES = {"ACTIVE": "running", "CANCELLED": "stopped", "COMPLETED": "finished", "EXPIRED": "expired"}


@dataclass(frozen=True)
class RunEvent:
    """Something that happened. id: rises with time. type: such as "claim.lapsed". data: by type."""

    id: str
    type: str
    at: datetime
    data: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class RunState:
    """state: "running", "stopped", "finished" or "expired"; a run ends with the one above it."""

    id: str
    name: str
    state: str
    deadline: datetime | None


@dataclass(frozen=True)
class WorkerStatus:
    """holding: how many things. lease_expires_at: of the first that lapses unless it is renewed."""

    worker: str
    holding: int
    lease_expires_at: datetime | None


@dataclass(frozen=True)
class Waiting:
    """Somebody in a line. kind: "slots", "limit" or "claim". name: of the pool, the quota or the key. units: of it."""

    kind: str
    name: str
    units: int


@dataclass(frozen=True)
class RunStatus:
    """workers: who hold something in the run. waiting: who wait there. Both are empty for a key that may not `read`."""

    run: RunState
    workers: list[WorkerStatus]
    waiting: list[Waiting]


def _page_fetcher(run: Run, types: str | Iterable[str] | None, stop: Event | None) -> FetchPage:
    wanted = join_types(types)

    async def ask(cursor: str | None) -> Page | None:
        query = drop_none(types=wanted, scopeId=(await run.info()).id)
        return await next_page(run.space, query, cursor, WAIT_SECONDS, stop)

    return ask


def _event(event: WatchedEvent) -> RunEvent:
    return RunEvent(event["eventId"], event["type"], from_rfc3339(event["createdAt"]), event["payload"] or {})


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
            WorkerStatus(worker["holder"], len(worker["keys"]), from_rfc3339(worker["earliestLeaseExpiry"]))
            for worker in found["workers"]
        ]
        waiting = _waiting(found)
    deadline = None if scope["deadline"] is None else from_rfc3339(scope["deadline"])
    state = RunState(info.id, scope["name"] or info.name, _STATES[scope["effective"]], deadline)
    return RunStatus(state, workers, waiting)


def _waiting(found: RunDetails) -> list[Waiting]:
    return [
        *(Waiting("slots", place["permit"], place["units"]) for place in found["waiting"]),
        *(Waiting("limit", place["allowance"], place["units"]) for place in found["waitingAllowances"]),
        *(Waiting("claim", place["key"], 1) for place in found["waitingClaims"]),
    ]


class RunEvents(BlockingEventsAPI):
    """The events of the space, and when it is called, those of the run."""

    def __init__(self, run: Run) -> None:
        super().__init__(run.space)
        self._run = run

    def __call__(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None
    ) -> BlockingEvents[RunEvent]:
        """What happens in the run and below it from now on, each event once and in order, until the signal is set.

        types: such as "task.failed"; all without. Raises CursorExpiredError when who reads is so late that the next
        events are kept no more: call it again to go on with the present.
        """
        return BlockingEvents(_page_fetcher(self._run, types, signal), _event, None)


class WatchVerbs(Verbs):
    """What a client has to watch its run."""

    @property
    def events(self) -> RunEvents:
        """`events()` is what happens in the run from now on; `events.watch()` and `events.list()` are of the space."""
        return RunEvents(self._run)

    def aevents(
        self, *, types: str | Iterable[str] | None = None, signal: Event | None = None
    ) -> AsyncEvents[RunEvent]:
        """As `events()`, for `async for`. It begins with the first event that is asked for."""
        return AsyncEvents(_page_fetcher(self._run, types, signal), _event, None)

    def status(self) -> RunStatus:
        """How the run stands, who works in it and who waits."""
        return run_sync(_status(self._run))

    async def astatus(self) -> RunStatus:
        """As `status`."""
        return await run_async(_status(self._run))
