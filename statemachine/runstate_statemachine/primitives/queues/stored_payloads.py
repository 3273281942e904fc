"""Keep large payloads out of idempotency records: a stored delivery refers to its message instead.

Once the message has reached a final state, a retry of its delivery gets 204, because no work is left to do.
"""

from __future__ import annotations

import msgspec
from msgspec import UNSET

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.idempotency import state as idempotency
from runstate_statemachine.idempotency.state import StoredResponse
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import FAILED

INLINE_BYTES_MAX = 1_024  # smaller payloads cost little more than the record itself

_FIELD = b'"payload":'  # cannot occur inside a JSON string, where quotes are escaped
_PLACEHOLDER = _FIELD + b"null"


def keep(context: Context, key: str, fingerprint: bytes, status: int, body: bytes) -> None:
    """Store a response as `idempotency.keep` does, without the payload of a large message that it delivers."""
    if context.delivered_id and context.feature_level >= 2:
        payload = context.rows(MESSAGES)[context.delivered_id].payload
        if len(payload) > INLINE_BYTES_MAX:
            start = body.index(_FIELD)
            stripped = body[:start] + _PLACEHOLDER + body[start + len(_FIELD) + len(payload) :]
            idempotency.keep(context, key, fingerprint, status, stripped, context.delivered_id)
            return
    idempotency.keep(context, key, fingerprint, status, body)


def recall(view: View, key: str, fingerprint: bytes) -> StoredResponse | None:
    """Return a stored response as `idempotency.recall` does, with its payload restored."""
    stored = idempotency.recall(view, key, fingerprint)
    if stored is None or stored.message_id is UNSET:
        return stored
    message = view.rows(MESSAGES).get(stored.message_id)
    if message is None or not message.payload or message.state == FAILED:
        return msgspec.structs.replace(stored, status=204, body=b"")
    return msgspec.structs.replace(stored, body=stored.body.replace(_PLACEHOLDER, _FIELD + message.payload, 1))
