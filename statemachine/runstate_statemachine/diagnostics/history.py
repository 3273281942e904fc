"""The query that lists notable events (takeovers, decisions and losses) from the retained event log."""

from msgspec import Raw

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import READ, query
from runstate_statemachine.core.events import Event, cursor_of, notable_before
from runstate_statemachine.core.notable_events import NotableKind, classify
from runstate_statemachine.diagnostics.watch import Aggregate, read_back
from runstate_statemachine.runs.state import find
from runstate_statemachine.runs.tombstones import is_or_was_in_subtree
from runstate_statemachine.schema.errors import NOT_FOUND
from runstate_statemachine.schema.types import LIST_LIMIT_DEFAULT, Cursor, Id, Limit, Request, Response, time_text


class ListHistory(Request, frozen=True):
    kind: NotableKind | None = None
    scope_id: Id | None = None
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class MilestoneView(Response, frozen=True):
    """A notable event and its kind. For a TAKEOVER, the payload names the new and the previous holder."""

    kind: NotableKind
    event_id: str
    type: str
    aggregate: Aggregate
    scope_id: str | None
    created_at: str
    payload: Raw


class History(Response, frozen=True):
    now: str
    history: list[MilestoneView]
    next_cursor: str | None


@query("ops.history", "GET /ops/history", permissions=READ, errors=(NOT_FOUND,))
def history(view: View, request: ListHistory) -> History:
    """List takeovers, decisions and losses among the retained events, newest first.

    `scopeId` restricts the list to a run and its descendants.
    """
    root = None if request.scope_id is None else find(view, request.scope_id).id

    def matches(event: Event) -> bool:
        if request.kind is not None and classify(event.type, event.payload) != request.kind:
            return False
        return root is None or (event.scope_id is not None and is_or_was_in_subtree(view, event.scope_id, root))

    start = 0 if root is None else int(root.removeprefix("scp_"), 16)  # a run has no events before its ID was issued
    page = read_back(view, notable_before, request, matches, start)
    events = [_event_view(event) for event in page.events]
    return History(time_text(view.read_now_ms), events, page.cursor if page.more else None)


def _event_view(event: Event) -> MilestoneView:
    kind = classify(event.type, event.payload)
    assert kind is not None, event
    return MilestoneView(
        kind,
        cursor_of(event.position),
        event.type,
        Aggregate(type=event.aggregate_type, id=event.aggregate_id),
        event.scope_id,
        time_text(event.created_at_ms),
        Raw(event.payload),
    )
