"""Queries that tell a client to stop work in progress, sooner than its next renewal would."""

from typing import Annotated

from msgspec import Meta

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import query
from runstate_statemachine.leasing import leases
from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.message_handlers import end_of_delivery, not_needed
from runstate_statemachine.primitives.queues.records import (
    CANCELLED,
    EXPIRED,
    LEASED,
    Message,
    cancellation_reason,
    effective_status,
)
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.handlers import State
from runstate_statemachine.schema.types import Id, Request, Response, WaitMs
from runstate_statemachine.store.tables import Topic


class ListCancellations(Request, frozen=True):
    message_ids: Annotated[list[Id], Meta(min_length=1, max_length=1_000)]


class WatchWork(Request, frozen=True):
    message_ids: Annotated[tuple[Id, ...], Meta(max_length=1_000)] = ()
    scope_ids: Annotated[tuple[Id, ...], Meta(max_length=1_000)] = ()
    wait_ms: WaitMs = 0


class Cancellation(Response, frozen=True):
    """A message that no worker should process further. `message` is the error that a renewal would get."""

    message_id: str
    message: str


class Cancellations(Response, frozen=True):
    messages: list[Cancellation]


class EndedScope(Response, frozen=True):
    """A run that accepts no new work. `effective` is null if the space has no such run, as after a purge."""

    scope_id: str
    effective: State | None


class StoppedWork(Response, frozen=True):
    messages: list[Cancellation]
    scopes: list[EndedScope]


@query("messages.cancellations", "POST /messages/cancellations", routine=True)
def cancellations(view: View, request: ListCancellations) -> Cancellations:
    """List those of the given messages and tasks that were cancelled or whose deadline has passed.

    A worker asks about its deliveries, so that it can stop them before their next renewal. Unknown IDs are ignored. The
    response also lists a delivery whose group no longer needs it, or whose own run was cancelled.
    """
    found = []
    for message in map(view.rows(MESSAGES).get, request.message_ids):
        if message is not None and runs.is_visible(view, message):
            status = effective_status(view, message)
            if status.state in (CANCELLED, EXPIRED):
                found.append(Cancellation(message.id, leases.stale(end_of_delivery(message, status)).message))
            elif status.state == LEASED and view.feature_level >= 4 and (reason := _reason_to_stop(view, message)):
                found.append(Cancellation(message.id, not_needed(message, reason)))
    return Cancellations(found)


def _reason_to_stop(view: View, message: Message) -> str | None:
    """A handler in a completed run may have finished it. The end of the polled run is another error."""
    reason, all_runs = cancellation_reason(view, message), view.rows(runs.RUNS)
    own, polled = all_runs.get(message.scope_id), all_runs.get(message.through)
    if reason is None or own is None or polled is None or runs.effective(view, polled) != runs.ACTIVE:
        return None
    return None if reason == runs.ENDED_REASON and runs.effective(view, own) == runs.COMPLETED else reason


def _topics(view: View, request: WatchWork) -> list[Topic]:
    """Renewals, steps and other progress touch none of these topics, so they cost a waiting request nothing."""
    topics = []
    scope_ids = list(request.scope_ids)
    for message in map(view.rows(MESSAGES).get, request.message_ids):
        if message is not None and message.space == view.space:
            topics.append(lifecycle.cancellation_topic(message.id))
            scope_ids.append(message.scope_id)
    return topics + runs.end_topics(view, scope_ids)


@query(
    "work.watch",
    "POST /work/watch",
    topics=_topics,
    settled=lambda response: bool(response.messages or response.scopes),
    routine=True,
)
def watch(view: View, request: WatchWork) -> StoppedWork:
    """Wait up to `waitMs` until one of the given deliveries should stop, or one of the given runs has ended.

    `messages` is the list that `POST /messages/cancellations` returns, so a completed delivery does not end the wait.
    Use a separate connection for this request. A node that needs the connection for other requests responds with
    SERVICE_RATE_LIMITED and closes it.
    """
    ended = []
    for scope_id in request.scope_ids:
        run = view.rows(runs.RUNS).get(scope_id)
        if run is None or run.space != view.space or runs.is_purged(view, run):
            ended.append(EndedScope(scope_id, None))
        elif (state := runs.effective(view, run)) != runs.ACTIVE:
            ended.append(EndedScope(scope_id, state))  # type: ignore[arg-type]
    return StoppedWork(cancellations(view, ListCancellations(list(request.message_ids))).messages, ended)
