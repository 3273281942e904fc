"""Create, list, revoke and rotate API keys.

The node generates a secret and returns it once. Only its SHA-256 hash is stored. A key stops working on every node when
it is revoked or expires. The operator manages the keys of all spaces, and an `admin` key those of its own.

Rotation creates the new key and limits the old key's lifetime in one log entry, so one of them is always valid. The new
key inherits the permissions. If the old key has an expiry time, the new key needs one too, so that rotation cannot turn
a temporary key into a permanent one.
"""

from collections.abc import Sequence
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, UnsetType

from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import ADMIN, Access, Permission, operation, query
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import SYSTEM, encode_operation
from runstate_statemachine.schema.types import (
    LIST_LIMIT_DEFAULT,
    Cursor,
    Id,
    Limit,
    Name,
    Record,
    Request,
    Response,
    Time,
    time_ms,
    time_text,
)
from runstate_statemachine.store.pagination import page
from runstate_statemachine.store.tables import Due, Ordered, Table, Unique
from runstate_statemachine.tenancy import key_last_used, spaces

PERMISSIONS_DEFAULT = (Permission.WORK, Permission.RESOURCE_CONFIG, Permission.READ)
KEYS_MAX = 10_000  # per space
EXPIRED_RETENTION_MS = 30 * 86_400_000  # wall time for which an expired key stays listed
HASH_BYTES = 32
USES_MAX = 500  # keys per `keys.note-uses` operation


class ApiKey(Record, frozen=True):
    id: str
    space: str
    name: str | None
    hash: bytes
    permissions: tuple[str, ...]  # sorted
    expires_at_ms: int | None  # wall time
    created_at_ms: int


def _purge(context: Context, key: ApiKey) -> None:
    context.rows(KEYS).delete(key.id)
    key_last_used.purge(context, key.id)


BY_HASH: Unique[ApiKey] = Unique(by=lambda k: k.hash)
IN_SPACE: Ordered[ApiKey] = Ordered(group=lambda k: k.space, order=lambda k: k.id)

KEYS = Table(
    "keys",
    ApiKey,
    key=lambda k: k.id,
    space=lambda k: k.space,
    weight=lambda k: 256 + 4 * len(k.name or ""),
    invalidates_auth=True,
    indexes=(BY_HASH, IN_SPACE),
    due=(
        Due(
            "keys.forget",
            "wall",
            at=lambda k: None if k.expires_at_ms is None else k.expires_at_ms + EXPIRED_RETENTION_MS,
            run=_purge,
        ),
    ),
)


class CreateKey(Request, frozen=True):
    """The settings of a new API key. By default it has `work`, `resource_config` and `read`, and never expires."""

    name: Name | None = None
    permissions: Annotated[tuple[Permission, ...], Meta(min_length=1)] | None = None
    expires_at: Time | None = None
    hash: bytes = b""  # SHA-256 of the secret, filled in by the node


class CreateKeyOf(CreateKey, frozen=True, kw_only=True):
    space_id: Id


class ListKeys(Request, frozen=True):
    limit: Limit = LIST_LIMIT_DEFAULT
    cursor: Cursor | None = None


class ListKeysOf(ListKeys, frozen=True, kw_only=True):
    space_id: Id


class RevokeKey(Request, frozen=True):
    key_id: Id


class RevokeKeyOf(RevokeKey, frozen=True, kw_only=True):
    space_id: Id


class KeyView(Response, frozen=True, kw_only=True):
    """An API key. `key` is the secret, which appears only in the first response to the request that created it."""

    id: str
    key: str | UnsetType = UNSET
    space_id: str
    name: str | None
    permissions: list[str]
    expires_at: str | None
    created_at: str


class ListedKey(KeyView, frozen=True, kw_only=True):
    """An API key without its secret. `lastUsedAt` is accurate to one hour, and null if the key was never used."""

    last_used_at: str | None


class Keys(Response, frozen=True):
    keys: list[ListedKey]
    next_cursor: str | None


class Revoked(Response, frozen=True):
    id: str
    revoked: bool


def _view_fields(key: ApiKey) -> dict[str, Any]:
    """Return the fields that all responses about a key share."""
    return {
        "id": key.id,
        "space_id": key.space,
        "name": key.name,
        "permissions": list(key.permissions),
        "expires_at": None if key.expires_at_ms is None else time_text(key.expires_at_ms),
        "created_at": time_text(key.created_at_ms),
    }


def _create(context: Context, space_id: str, request: CreateKey) -> KeyView:
    expires_at_ms = None if request.expires_at is None else time_ms(request.expires_at)
    permissions = tuple(sorted(set(request.permissions or PERMISSIONS_DEFAULT)))
    return KeyView(**_view_fields(make(context, space_id, request.name, permissions, expires_at_ms, request.hash)))


def make(
    context: Context,
    space_id: str,
    name: str | None,
    permissions: tuple[str, ...],
    expires_at_ms: int | None,
    hashed: bytes,
) -> ApiKey:
    """Add a key with the hash that the node computed. Raises VALIDATION_FAILED, CONFLICT or RESOURCE_EXHAUSTED."""
    rows = context.rows(KEYS)
    assert len(hashed) == HASH_BYTES, "the node fills in the hash"
    if expires_at_ms is not None and expires_at_ms <= context.wall_now_ms:
        raise ApiError(
            VALIDATION_FAILED, f"expiresAt: must be later than the current time, {time_text(context.wall_now_ms)}"
        )
    if rows.find(BY_HASH, hashed) is not None:
        raise ApiError(CONFLICT, "failed to create the API key: the generated secret is already in use; retry")
    if rows.count(IN_SPACE, space_id) >= KEYS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED, f"the space has its maximum of {KEYS_MAX} API keys; revoke unused keys first"
        )
    key = ApiKey(
        id=context.new_id("key"),
        space=space_id,
        name=name,
        hash=hashed,
        permissions=permissions,
        expires_at_ms=expires_at_ms,
        created_at_ms=context.wall_now_ms,
    )
    rows.put(key)
    context.mark_created()
    return key


def find(context: Context, space_id: str, key_id: str) -> ApiKey:
    """Return a key of the space. Raises NOT_FOUND, also for a key of another space."""
    key = context.rows(KEYS).get(key_id)
    if key is None or key.space != space_id:
        raise ApiError(NOT_FOUND, f"API key {key_id!r} not found in this space")
    return key


def _list(view: View, space_id: str, request: ListKeys) -> Keys:
    rows, cursor = page(view.rows(KEYS), IN_SPACE, space_id, request.limit, request.cursor)
    listed = []
    for row in rows:
        used_at_ms = key_last_used.last(view, row.id)
        used_at = None if used_at_ms is None else time_text(used_at_ms)
        listed.append(ListedKey(**_view_fields(row), last_used_at=used_at))
    return Keys(keys=listed, next_cursor=cursor)


def _revoke(context: Context, space_id: str, request: RevokeKey) -> Revoked:
    key = find(context, space_id, request.key_id)
    _purge(context, key)
    return Revoked(id=key.id, revoked=True)


# ---------------------------------------------------------------------- with an admin key of the space

_CREATE_ERRORS = (CONFLICT, RESOURCE_EXHAUSTED)
_LATER_PERMISSIONS = {"permissions.content": 5}


@operation(
    "keys.create",
    "POST /keys",
    permissions=ADMIN,
    drains=False,
    statuses=(201,),
    errors=_CREATE_ERRORS,
    server_fields=("hash",),
    later_fields=_LATER_PERMISSIONS,
)
def create(context: Context, request: CreateKey) -> KeyView:
    """Create an API key for this space. The secret appears only in this response."""
    return _create(context, context.space, request)


@query("keys.list", "GET /keys", permissions=ADMIN)
def list_all(view: View, request: ListKeys) -> Keys:
    """List the API keys of this space. Keys are ordered oldest first, and secrets are omitted."""
    return _list(view, view.space, request)


@operation("keys.revoke", "DELETE /keys/{keyId}", permissions=ADMIN, urgent=True, errors=(NOT_FOUND,))
def revoke(context: Context, request: RevokeKey) -> Revoked:
    """Revoke an API key of this space. It stops working immediately on all nodes."""
    return _revoke(context, context.space, request)


# ---------------------------------------------------------------------- with the operator key


@operation(
    "spaces.create-key",
    "POST /spaces/{spaceId}/keys",
    access=Access.OPERATOR,
    statuses=(201,),
    errors=(NOT_FOUND, *_CREATE_ERRORS),
    server_fields=("hash",),
    later_fields=_LATER_PERMISSIONS,
)
def create_of(context: Context, request: CreateKeyOf) -> KeyView:
    """Create an API key for a space. The secret appears only in this response."""
    return _create(context, spaces.find(context, request.space_id).id, request)


@query("spaces.list-keys", "GET /spaces/{spaceId}/keys", access=Access.OPERATOR, errors=(NOT_FOUND,))
def list_of(view: View, request: ListKeysOf) -> Keys:
    """List the API keys of a space. Keys are ordered oldest first, and secrets are omitted."""
    return _list(view, spaces.find(view, request.space_id).id, request)


@operation(
    "spaces.revoke-key",
    "DELETE /spaces/{spaceId}/keys/{keyId}",
    access=Access.OPERATOR,
    urgent=True,
    errors=(NOT_FOUND,),
)
def revoke_of(context: Context, request: RevokeKeyOf) -> Revoked:
    """Revoke an API key of a space. It stops working immediately on all nodes."""
    return _revoke(context, spaces.find(context, request.space_id).id, request)


# ---------------------------------------------------------------------- proposed by nodes


class NoteUses(Request, frozen=True):
    """`keys` lists the IDs of the keys used since the node's previous report."""

    keys: Annotated[tuple[Id, ...], Meta(max_length=USES_MAX)]


class Noted(Response, frozen=True):
    pass


@operation("keys.note-uses", access=Access.SYSTEM, idempotent=True)
def note_uses(context: Context, request: NoteUses) -> Noted:
    """Update the last-used time of keys. Deleted keys are ignored."""
    for key_id in request.keys:
        key = context.rows(KEYS).get(key_id)
        if key is not None:
            key_last_used.note(context, key.id, key.space)
    return Noted()


def uses_operation(keys: Sequence[str]) -> bytes:
    """Encode the operation that reports up to USES_MAX used keys."""
    return encode_operation("keys.note-uses", "", SYSTEM, 0, None, msgspec.json.encode(NoteUses(keys=tuple(keys))))


# ---------------------------------------------------------------------- rotation

OVERLAP_SECONDS_DEFAULT = 86_400
OVERLAP_SECONDS_MAX = 30 * 86_400

_ERRORS = (NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED)


class RotateKey(Request, frozen=True):
    """`overlapSeconds` is how long the old key stays valid. `expiresAt` applies to the new key, and is required if the
    old key has an expiry time.
    """

    key_id: Id
    expires_at: Time | None = None
    overlap_seconds: Annotated[int, Meta(ge=0, le=OVERLAP_SECONDS_MAX)] = OVERLAP_SECONDS_DEFAULT
    hash: bytes = b""  # SHA-256 of the secret, filled in by the node


class RotateKeyOf(RotateKey, frozen=True, kw_only=True):
    space_id: Id


class RotatedKey(KeyView, frozen=True, kw_only=True):
    """The new API key. `replaces` is the ID of the old key, which stays valid until `replacedExpiresAt`."""

    replaces: str
    replaced_expires_at: str


def _rotate(context: Context, space_id: str, request: RotateKey) -> RotatedKey:
    now_ms = context.wall_now_ms
    old = find(context, space_id, request.key_id)
    if old.expires_at_ms is not None and old.expires_at_ms <= now_ms:
        raise ApiError(
            CONFLICT, f"failed to rotate the API key: it expired at {time_text(old.expires_at_ms)}; create a new key"
        )
    if old.expires_at_ms is not None and request.expires_at is None:
        text = f"expiresAt: is required, because the key being rotated expires at {time_text(old.expires_at_ms)}"
        raise ApiError(VALIDATION_FAILED, text)
    expires_at_ms = None if request.expires_at is None else time_ms(request.expires_at)
    new = make(context, space_id, old.name, old.permissions, expires_at_ms, request.hash)
    ends_at_ms = now_ms + 1000 * request.overlap_seconds
    if old.expires_at_ms is not None:
        ends_at_ms = min(ends_at_ms, old.expires_at_ms)
    context.rows(KEYS).put(msgspec.structs.replace(old, expires_at_ms=ends_at_ms))
    return RotatedKey(**_view_fields(new), replaces=old.id, replaced_expires_at=time_text(ends_at_ms))


@operation(
    "keys.rotate",
    "POST /keys/{keyId}/rotate",
    permissions=ADMIN,
    drains=False,
    statuses=(201,),
    errors=_ERRORS,
    server_fields=("hash",),
)
def rotate(context: Context, request: RotateKey) -> RotatedKey:
    """Rotate an API key of this space.

    The new key has the same name and permissions, and its secret appears only in this response. The old key stays valid
    for `overlapSeconds`, one day by default.
    """
    return _rotate(context, context.space, request)


@operation(
    "spaces.rotate-key",
    "POST /spaces/{spaceId}/keys/{keyId}/rotate",
    access=Access.OPERATOR,
    statuses=(201,),
    errors=_ERRORS,
    server_fields=("hash",),
)
def rotate_of(context: Context, request: RotateKeyOf) -> RotatedKey:
    """Rotate an API key of a space.

    The new key has the same name and permissions, and its secret appears only in this response. The old key stays valid
    for `overlapSeconds`, one day by default.
    """
    return _rotate(context, spaces.find(context, request.space_id).id, request)
