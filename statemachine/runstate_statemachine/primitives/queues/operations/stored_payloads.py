"""Keep large payloads out of idempotency records: a stored delivery refers to its message instead.

Once the message has reached a final state, a retry of its delivery gets 204, because no work is left to do.
A retry of a bulk admission omits such tasks, and gets 204 if none remains.
"""

import msgspec
from msgspec import UNSET, Raw, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.idempotency.state import StoredResponse
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import TASK_FINAL_STATES
from runstate_statemachine.runs import state as runs

INLINE_BYTES_MAX = 1_024  # smaller payloads cost little more than the record itself

_FIELD = b'"payload":'  # cannot occur inside a JSON string, where quotes are escaped
_PLACEHOLDER = _FIELD + b"null"


class _Admitted(msgspec.Struct):
    """The response of a bulk admission, with each task as JSON. Any other response has no tasks."""

    tasks: list[Raw] = []
    more: bool | UnsetType = UNSET


class _Task(msgspec.Struct, rename="camel"):
    message_id: str
    payload: Raw


_decode_admitted = msgspec.json.Decoder(_Admitted).decode
_decode_task = msgspec.json.Decoder(_Task).decode


def keep(context: Context, key: str, fingerprint: bytes, status: int, body: bytes) -> None:
    """Store a response as `idempotency.keep` does, without the large payloads that it delivers."""
    if context.delivered_id and len(body) > INLINE_BYTES_MAX and context.feature_level >= 2:
        if (admitted := _decode_admitted(body)).tasks:
            body, message_ids = _strip_tasks(admitted)
            idempotency.keep(context, key, fingerprint, status, body, message_ids=message_ids or UNSET)
            return
        size = len(context.rows(MESSAGES)[context.delivered_id].payload)
        if size > INLINE_BYTES_MAX:
            idempotency.keep(context, key, fingerprint, status, _strip(body, size), context.delivered_id)
            return
    idempotency.keep(context, key, fingerprint, status, body)


def recall(view: View, key: str, fingerprint: bytes) -> StoredResponse | None:
    """Return a stored response as `idempotency.recall` does, with its payloads restored."""
    stored = idempotency.recall(view, key, fingerprint)
    if stored is None:
        return None
    if stored.message_ids is not UNSET:
        body = _restore_tasks(view, stored.body, stored.message_ids)
    elif stored.message_id is not UNSET:
        body = _restore(view, stored.body, stored.message_id)
    else:
        return stored
    return msgspec.structs.replace(stored, status=stored.status if body else 204, body=body)


def _strip(delivery: bytes, payload_size: int) -> bytes:
    start = delivery.index(_FIELD)
    return delivery[:start] + _PLACEHOLDER + delivery[start + len(_FIELD) + payload_size :]


def _restore(view: View, delivery: bytes, message_id: str) -> bytes:
    """Return the delivery with its payload, or b"" if the message has ended."""
    message = view.rows(MESSAGES).get(message_id)
    if message is None or not message.payload or runs.is_hidden(view, message.scope_id):
        return b""
    if message.state in TASK_FINAL_STATES:  # it kept its input for a retry
        return b""
    return delivery.replace(_PLACEHOLDER, _FIELD + message.payload, 1)


def _strip_tasks(admitted: _Admitted) -> tuple[bytes, tuple[str, ...]]:
    """Return the response of a bulk admission without its large payloads, and the IDs of their messages."""
    kept, message_ids = [], []
    for text in admitted.tasks:
        if len(text) > INLINE_BYTES_MAX and len((task := _decode_task(text)).payload) > INLINE_BYTES_MAX:
            message_ids.append(task.message_id)
            text = Raw(_strip(bytes(text), len(task.payload)))
        kept.append(text)
    return msgspec.json.encode(_Admitted(kept, admitted.more)), tuple(message_ids)


def _restore_tasks(view: View, body: bytes, message_ids: tuple[str, ...]) -> bytes:
    """Reverse `_strip_tasks`, omitting the tasks whose payloads are gone. Return b"" if no task remains."""
    admitted, tasks = _decode_admitted(body), []
    for text in admitted.tasks:
        message_id = _decode_task(text).message_id
        if message_id not in message_ids:
            tasks.append(text)
        elif restored := _restore(view, bytes(text), message_id):
            tasks.append(Raw(restored))
    return msgspec.json.encode(_Admitted(tasks, admitted.more)) if tasks else b""
