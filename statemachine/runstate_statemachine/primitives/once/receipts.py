"""Recognize a holder's retry after the outcome that it recorded has expired.

A key's record recognizes a retried report by its token and content. When an expired key is acquired again or deleted,
a receipt takes over for the rest of the retry period. A key with a long TTL therefore needs none.

A stored response would not do: a client that gets no response to `calls.end` can retry each step as a separate request.
"""

from hashlib import blake2b
from typing import TypeAlias

import msgspec

from runstate_statemachine.core import cleanup_hooks
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Record
from runstate_statemachine.store.tables import Due, Ordered, Table

Report: TypeAlias = bytes | tuple[str, int] | None  # a result, an error with `maxAttempts`, or None for a release


class Receipt(Record, frozen=True):
    """The key's `state` and `attempts` after a holder's report. `id` is from `id_of`; `expires_at_ms` is lease time."""

    id: str
    space: str
    scope_id: str
    state: str
    attempts: int
    expires_at_ms: int


def id_of(scope_id: str, key: str, token: str, report: Report) -> str:
    """Return the digest of everything that a retry must repeat."""
    return blake2b(msgspec.msgpack.encode((scope_id, key, token, report)), digest_size=16).hexdigest()


def find(view: View, scope_id: str, key: str, token: str, report: Report) -> Receipt | None:
    """Return the receipt for this report in the request's space, or None."""
    receipt = view.rows(RECEIPTS).get(id_of(scope_id, key, token, report))
    if receipt is None or receipt.expires_at_ms <= view.lease_now_ms or not runs.is_visible(view, receipt):
        return None
    return receipt


def _expire(context: Context, receipt: Receipt) -> None:
    context.rows(RECEIPTS).delete(receipt.id)


IN_RUN: Ordered[Receipt] = Ordered(group=lambda r: r.scope_id, order=lambda r: r.id, fixed=True)

RECEIPTS: Table[Receipt] = Table(
    "once_receipts",
    Receipt,
    key=lambda r: r.id,
    space=lambda r: r.space,
    indexes=(IN_RUN,),
    # Whole seconds, so that many expire in one log entry.
    due=(Due("once.expire-receipt", "lease", at=lambda r: -(-r.expires_at_ms // 1000) * 1000, run=_expire),),
)

cleanup_hooks.register_run("once.receipts", remove=cleanup_hooks.delete_step(RECEIPTS, IN_RUN))
