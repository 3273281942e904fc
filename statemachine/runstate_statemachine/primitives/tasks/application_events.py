"""The API operation by which a program adds its own event, such as the progress of a task.

Such an event cannot pass for one of the cluster's. Its type has no dot, and its data is nested in the payload.
"""

from msgspec import Raw
from msgspec.structs import replace

from runstate_statemachine.core.context import Context
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.core.events import cursor_of
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.operations.message_handlers import find_leased
from runstate_statemachine.primitives.queues.records import LastEvent
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.errors import (
    DEADLINE_EXCEEDED,
    NOT_FOUND,
    SCOPE_CANCELLED,
    STALE_CLAIM,
    VALIDATION_FAILED,
    ApiError,
)
from runstate_statemachine.schema.types import NULL, UNSET, EventType, Id, Payload, Request, Response, Token, UnsetType

DATA_BYTES_MAX = 4_096  # retained events are in memory, and are limited by their number only


class EmitEvent(Request, frozen=True):
    scope_id: Id
    type: EventType
    payload: Payload | UnsetType = UNSET
    message_id: Id | None = None
    token: Token | None = None


class EventEmitted(Response, frozen=True):
    event_id: str


def _require_small(data: bytes) -> None:
    """Raise VALIDATION_FAILED if an event's compact data exceeds its limit."""
    if len(data) > DATA_BYTES_MAX:
        raise ApiError(
            VALIDATION_FAILED,
            f"payload: the event's data has {len(data)} bytes, and the limit is {DATA_BYTES_MAX}; store large output "
            "elsewhere and emit a reference to it",
        )


@operation(
    "events.emit",
    "POST /events",
    when_full=True,
    audit=Audit.NONE,
    errors=(NOT_FOUND, STALE_CLAIM, SCOPE_CANCELLED, DEADLINE_EXCEEDED),
    check_payload=_require_small,
    since=3,
)
def emit(context: Context, request: EmitEvent) -> EventEmitted:
    """Add an application event to an active run.

    `type` has no dot, unlike the cluster's own types. `payload` is a JSON object of at most 4,096 bytes, which readers
    get as `payload.data`. A worker passes the `messageId` and `token` of its delivery. The event is then about that
    task or message, and becomes the task's `lastEvent`. Fails with STALE_CLAIM if that delivery has ended.
    """
    data = b"{}" if request.payload is UNSET or request.payload == NULL else bytes(request.payload)
    if not data.startswith(b"{"):
        raise ApiError(VALIDATION_FAILED, 'payload: must be a JSON object, such as {"done": 3}')
    _require_small(data)
    if (request.message_id is None) != (request.token is None):
        raise ApiError(VALIDATION_FAILED, "token: must be given together with messageId")
    run, message = runs.require_active(context, request.scope_id), None
    aggregate = "scope", run.id
    if request.message_id is not None and request.token is not None:
        message = find_leased(context, request.message_id, request.token)
        aggregate = ("task", message.task_id) if message.task else ("message", message.id)
    label = {"label": message.label} if message is not None and message.label else {}
    context.emit(request.type, aggregate, run.id, data=Raw(data), **label)
    position = context.latest_number()
    if message is not None and message.task:
        event = LastEvent(position, request.type, run.id, context.wall_now_ms, data)
        context.rows(MESSAGES).put(replace(message, last_event=event))
    return EventEmitted(cursor_of(position))
