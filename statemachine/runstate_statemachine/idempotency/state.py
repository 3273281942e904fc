"""Stored responses of requests with an idempotency key, so that a retry gets the first response.

A response is stored if the request changed something, or if its operation is declared `always_stored`. It stays for 15
minutes of lease time, or until the client acknowledges it (`acknowledged_keys`). A response that holds a position in a
wait queue (`wait_timeout`) starts to age when the wait times out. Each space has its own size limit, at which new keyed
work is rejected; no record is evicted.
"""

from contextlib import suppress
from itertools import islice, takewhile
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, operation
from runstate_statemachine.idempotency import acknowledged_keys
from runstate_statemachine.schema.errors import IDEMPOTENCY_CONFLICT, SERVICE_RATE_LIMITED, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.types import Record, Request, Response
from runstate_statemachine.store.tables import Due, Ordered, Sum, Table
from runstate_statemachine.tenancy.spaces import SPACES, full_error

RETENTION_MS = 15 * 60_000
RETENTION_MIN_MS = 2 * 60_000
BYTES_MAX = 256 << 20  # the lowest limit of one space, and for `_evict` the limit of all spaces together
SPACE_SHARE = 8  # a space may fill one eighth of its maxBytes with these records
ACKNOWLEDGED_AT_ONCE = 512
EVICTED_AT_ONCE = 64
PURGED_AT_ONCE = 1_024  # more than one entry can add

_WAITING = 202
_ERASED = 410


class StoredResponse(Record, frozen=True):
    """The response to a request with an idempotency key.

    Attributes:
        at_ms: The lease time at which the retention period starts.
        message_id: The message that holds the payload omitted from `body`. See `stored_payloads`.
        message_ids: The same for a response with several deliveries.
        scope_ids: The runs whose text can be in `body`.
    """

    space: str
    key: str
    fingerprint: bytes
    status: int
    body: bytes
    index: int
    position: int
    at_ms: int
    message_id: str | UnsetType = UNSET
    message_ids: tuple[str, ...] | UnsetType = UNSET
    scope_ids: tuple[str, ...] | UnsetType = UNSET


class PurgeSchedule(Record, frozen=True):
    """The single due item that purges stored responses. It exists while any response is stored.

    `at_ms` is the lease time of the next purge. It is at most RETENTION_MS ahead, because a response stored later can
    expire before a waiting one that is stored now.
    """

    at_ms: int


def _weight(stored: StoredResponse) -> int:
    return 256 + len(stored.key) + len(stored.body)


OLDEST: Ordered[StoredResponse] = Ordered(group=lambda _: 0, order=lambda a: (a.at_ms, a.index, a.position))
SPACE_BYTES: Sum[StoredResponse] = Sum(group=lambda a: a.space, amount=_weight)

RESPONSES = Table(
    "idempotency",
    StoredResponse,
    key=lambda a: (a.space, a.key),
    space=lambda a: a.space,
    weight=_weight,
    watchable=False,
    indexes=(OLDEST, SPACE_BYTES),
)


def _purge(context: Context, schedule: PurgeSchedule) -> None:
    rows, now_ms = context.rows(RESPONSES), context.lease_now_ms
    oldest = islice(rows.ordered(OLDEST, 0), PURGED_AT_ONCE)
    for stored in list(takewhile(lambda a: a.at_ms + RETENTION_MS <= now_ms, oldest)):
        rows.delete((stored.space, stored.key))
    left = rows.first(OLDEST, 0)
    if left is None:
        context.rows(PURGE_SCHEDULE).delete("answers")
    else:
        full_second_ms = -(-(left.at_ms + RETENTION_MS) // 1000) * 1000
        context.rows(PURGE_SCHEDULE).put(PurgeSchedule(min(max(now_ms + 1, full_second_ms), now_ms + RETENTION_MS)))


PURGE_SCHEDULE = Table(
    "idempotency_forgetting",
    PurgeSchedule,
    key=lambda _: "answers",
    due=(Due("idempotency.forget", "lease", at=lambda f: f.at_ms, run=_purge),),
)


def recall(view: View, key: str, fingerprint: bytes) -> StoredResponse | None:
    """Return the stored response for this key, or None.

    Raises IDEMPOTENCY_CONFLICT if the key was used for another request or its response was acknowledged or erased.
    """
    stored = view.rows(RESPONSES).get((view.space, key))
    if stored is None or stored.at_ms + RETENTION_MS <= view.lease_now_ms:
        if acknowledged_keys.contains(view, key):
            text = f"the request with idempotency key {key!r} was already applied and its response acknowledged"
            raise ApiError(IDEMPOTENCY_CONFLICT, f"{text}; use a new key for a new request")
        return None
    if stored.fingerprint != fingerprint:
        raise ApiError(
            IDEMPOTENCY_CONFLICT, f"idempotency key {key!r} was used for another request; use a new key for a new one"
        )
    if stored.status == _ERASED:
        text = f"the request with idempotency key {key!r} was already applied, and its response was erased with its run"
        raise ApiError(IDEMPOTENCY_CONFLICT, f"{text}; use a new key for a new request")
    return stored


def erase(context: Context, stored: StoredResponse) -> None:
    """Drop the body of a response. Its key still rejects a retry."""
    context.rows(RESPONSES).put(replace(stored, status=_ERASED, body=b"", scope_ids=UNSET))


def ensure_capacity(context: Context) -> None:
    """Raise SERVICE_RATE_LIMITED unless the space can store another response."""
    if context.feature_level < 2:
        _evict(context)
        return
    used = context.rows(RESPONSES).total(SPACE_BYTES, context.space)
    if used <= BYTES_MAX:
        return
    space = context.rows(SPACES).get(context.space)
    limit = BYTES_MAX if space is None else max(BYTES_MAX, space.settings.max_bytes // SPACE_SHARE)
    if used > limit:
        raise ApiError(
            SERVICE_RATE_LIMITED,
            f"the idempotency records of this space have reached their limit of {limit} bytes; retry later, "
            "acknowledge responses (POST /idempotency/acknowledge), or raise the space's maxBytes",
            retry_after_ms=1_000,
        )


def _evict(context: Context) -> None:
    """Evict the oldest responses while over the limit. Raises SERVICE_RATE_LIMITED if they are too recent.

    Only the replay of a log of feature level 1 uses this.
    """
    rows = context.rows(RESPONSES)
    for _ in range(EVICTED_AT_ONCE):
        if rows.weight <= BYTES_MAX:
            return
        oldest = rows.first(OLDEST, 0)
        assert oldest is not None
        if oldest.at_ms + RETENTION_MIN_MS > context.lease_now_ms:
            wait_ms = oldest.at_ms + RETENTION_MIN_MS - context.lease_now_ms
            text = "the idempotency store is full; retry later"
            raise ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=wait_ms)
        rows.delete((oldest.space, oldest.key))


def drop(context: Context, key: str) -> None:
    """Delete the stored response of a request whose wait ended unserved, so that a retry starts over."""
    if (context.space, key) in context.rows(RESPONSES):
        context.rows(RESPONSES).delete((context.space, key))


def withdraw(context: Context, key: str) -> None:
    """Delete the stored response for this key, and reject all requests with it for one retention period.

    A withdrawal must succeed even if the space or this store is full. A late request then goes undetected.
    """
    drop(context, key)
    if full_error(context) is None:
        with suppress(ApiError):
            ensure_capacity(context)
            keep(context, key, b"", 0, b"")


def keep(
    context: Context,
    key: str,
    fingerprint: bytes,
    status: int,
    body: bytes,
    message_id: str | UnsetType = UNSET,
    message_ids: tuple[str, ...] | UnsetType = UNSET,
) -> None:
    """Store the response of a successful operation."""
    space, index, position = context.space, context.index, context.position
    at_ms = context.lease_now_ms + context.wait_ttl_ms
    scope_ids = context.scope_ids or UNSET
    context.rows(RESPONSES).put(
        StoredResponse(
            space, key, fingerprint, status, body, index, position, at_ms, message_id, message_ids, scope_ids
        )
    )
    if not context.rows(PURGE_SCHEDULE):
        context.rows(PURGE_SCHEDULE).put(PurgeSchedule(context.lease_now_ms + RETENTION_MS))


class AcknowledgeResponses(Request, frozen=True):
    """`keys` lists idempotency keys of the form `SESSION:NUMBER[:SUFFIX]` that the client will not send again."""

    keys: Annotated[list[Annotated[str, Meta(min_length=1, max_length=255)]], Meta(max_length=ACKNOWLEDGED_AT_ONCE)]


class ResponsesAcknowledged(Response, frozen=True):
    """`deleted` is the number of keys that had a stored response."""

    deleted: int


@operation(
    "idempotency.acknowledge",
    "POST /idempotency/acknowledge",
    idempotent=True,
    urgent=True,
    since=2,
    audit=Audit.NONE,
)
def acknowledge(context: Context, request: AcknowledgeResponses) -> ResponsesAcknowledged:
    """Delete stored responses that the client has received, before their 15 minutes are over.

    A late request with such a key is rejected with IDEMPOTENCY_CONFLICT and is not applied again. Keys without a stored
    response, and keys of requests that are still in a wait queue, are ignored.
    """
    rows, deleted = context.rows(RESPONSES), 0
    masks: dict[acknowledged_keys.BlockId, int] = {}
    for key in request.keys:
        location = acknowledged_keys.locate(context, key)
        if location is None:
            raise ApiError(VALIDATION_FAILED, f"keys: {key!r} must have the form SESSION:NUMBER, such as 'c41f9a:17'")
        stored = rows.get((context.space, key))
        if stored is not None and stored.status != _WAITING:
            block_id, mask = location
            masks[block_id] = masks.get(block_id, 0) | mask
            rows.delete((context.space, key))
            deleted += 1
    for block_id, mask in sorted(masks.items()):
        acknowledged_keys.add(context, block_id, mask, RETENTION_MS)
    context.unmetered_changes += deleted + len(masks)  # housekeeping does not count against a plan
    return ResponsesAcknowledged(deleted)
