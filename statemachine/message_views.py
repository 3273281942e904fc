"""Messages as they are shown, judged by now. Never a token: that is for the one who received it alone."""

from __future__ import annotations

from msgspec import UNSET, Raw, UnsetType

from statemachine import messages
from statemachine.context import View
from statemachine.declare import query
from statemachine.errors import NOT_FOUND
from statemachine.message_records import DEAD, LEASED, SHOWN, UNSETTLED, Message
from statemachine.message_states import Ending, seen
from statemachine.types import Answer, Id, Request, time_text


class OneMessage(Request, frozen=True):
    message_id: Id


class MessageView(Answer, frozen=True):
    """attempt: of the present or the last delivery. payload: until it ended. reason: why it ended. error: what was said
    at the last failed attempt.
    """

    id: str
    mailbox_id: str
    scope_id: str
    state: str
    attempt: int
    priority: int
    created_at: str
    deadline: str | None
    payload: Raw | UnsetType = UNSET
    work_key: str | UnsetType = UNSET
    task_id: str | UnsetType = UNSET
    task_key: str | UnsetType = UNSET
    holder: str | UnsetType = UNSET
    lease_expires_at: str | UnsetType = UNSET
    error: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    ended_at: str | UnsetType = UNSET


@query("messages.get", "GET /messages/{messageId}", errors=(NOT_FOUND,))
def get(view: View, request: OneMessage) -> MessageView:
    """One message, also one that is a task; a while after its end it is known no more."""
    return shown(view, messages.find(view, request.message_id))


def told(message: Message, now: Ending) -> str:
    """The state that callers are told of a message or task that stands so."""
    return SHOWN.get(now.state, now.state) if message.task else now.state


def shown(view: View, message: Message) -> MessageView:
    """A message as readers see it."""
    now, lease = seen(view, message), message.lease
    held = now.state == LEASED and lease is not None
    return MessageView(
        id=message.id,
        mailbox_id=message.mailbox_id,
        scope_id=message.scope_id,
        state=told(message, now),
        attempt=message.attempt,
        priority=message.priority,
        created_at=time_text(message.created_at_ms),
        deadline=None if message.deadline_ms is None else time_text(message.deadline_ms),
        payload=Raw(message.payload) if now.state in (*UNSETTLED, DEAD) else UNSET,
        work_key=message.key if message.key and not message.task else UNSET,
        task_id=message.task_id if message.task else UNSET,
        task_key=message.key if message.task else UNSET,
        holder=lease.holder if held and lease is not None else UNSET,
        lease_expires_at=view.lease_text(lease.deadline_ms) if held and lease is not None else UNSET,
        error=UNSET if message.error is None else message.error,
        reason=now.reason or UNSET,
        ended_at=UNSET if message.ended_at_ms is None else time_text(message.ended_at_ms),
    )
