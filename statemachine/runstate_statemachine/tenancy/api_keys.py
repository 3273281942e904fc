"""API keys of a space. Only the SHA-256 of a secret is ever kept; the secret is made at the node and shown once.

A key stops at every node with the entry that revokes it, or once wall time has reached its expiry. Keys are made,
revoked and rotated (`key_rotation`) by the operator, or by an `admin` key for its own space.

Changing an API key so that nobody is shut out for a moment: the new one works at once, the old one for a while.

Both stand in one entry of the log, so there is no state in which neither does. The new key may do what the old one may.
Where the old one has an end, the new one needs one too: nobody gets a key for ever in place of one for a while.
"""

from __future__ import annotations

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
KEYS_MAX = 10_000  # of one space
EXPIRED_RETENTION_MS = 30 * 86_400_000  # wall time for which an expired key is still listed
HASH_BYTES = 32
USES_MAX = 500  # keys in one operation that notes their uses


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
    """hash: SHA-256 of the secret, filled in by the node."""

    name: Name | None = None
    permissions: Annotated[tuple[Permission, ...], Meta(min_length=1)] | None = None
    expires_at: Time | None = None
    hash: bytes = b""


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
    """key: the secret, added by the node to the first answer to its creation; nothing shows it again."""

    id: str
    key: str | UnsetType = UNSET
    space_id: str
    name: str | None
    permissions: list[str]
    expires_at: str | None
    created_at: str


class ListedKey(KeyView, frozen=True, kw_only=True):
    """last_used_at: to the hour; null for a key that was never used."""

    last_used_at: str | None


class Keys(Response, frozen=True):
    keys: list[ListedKey]
    next_cursor: str | None


class Revoked(Response, frozen=True):
    id: str
    revoked: bool


def _view_fields(key: ApiKey) -> dict[str, Any]:
    """What everybody who manages keys is shown of one."""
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
    """Add a key. hashed: of its secret, by the node. Raises VALIDATION_FAILED, CONFLICT or RESOURCE_EXHAUSTED."""
    rows = context.rows(KEYS)
    assert len(hashed) == HASH_BYTES, "the node fills in the hash"
    if expires_at_ms is not None and expires_at_ms <= context.wall_now_ms:
        raise ApiError(VALIDATION_FAILED, f"expiresAt: must be after now, which is {time_text(context.wall_now_ms)}")
    if rows.find(BY_HASH, hashed) is not None:
        raise ApiError(CONFLICT, "this secret is in use already; ask again for another")
    if rows.count(IN_SPACE, space_id) >= KEYS_MAX:
        raise ApiError(RESOURCE_EXHAUSTED, f"the space has its maximum of {KEYS_MAX} keys; revoke some first")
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
    """Raises NOT_FOUND, also for a key of another space."""
    key = context.rows(KEYS).get(key_id)
    if key is None or key.space != space_id:
        raise ApiError(NOT_FOUND, f"there is no key {key_id!r} in this space")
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


@operation("keys.create", "POST /keys", permissions=ADMIN, errors=_CREATE_ERRORS, front_fields=("hash",))
def create(context: Context, request: CreateKey) -> KeyView:
    """Make an API key of this space. Its secret is in this answer alone."""
    return _create(context, context.space, request)


@query("keys.list", "GET /keys", permissions=ADMIN)
def list_all(view: View, request: ListKeys) -> Keys:
    """The keys of this space, oldest first, without their secrets."""
    return _list(view, view.space, request)


@operation("keys.revoke", "DELETE /keys/{keyId}", permissions=ADMIN, urgent=True, errors=(NOT_FOUND,))
def revoke(context: Context, request: RevokeKey) -> Revoked:
    """End a key of this space at once, at every node."""
    return _revoke(context, context.space, request)


# ---------------------------------------------------------------------- with the operator key


@operation(
    "spaces.create-key",
    "POST /spaces/{spaceId}/keys",
    access=Access.OPERATOR,
    errors=(NOT_FOUND, *_CREATE_ERRORS),
    front_fields=("hash",),
)
def create_of(context: Context, request: CreateKeyOf) -> KeyView:
    """Make an API key of a space. Its secret is in this answer alone."""
    return _create(context, spaces.find(context, request.space_id).id, request)


@query("spaces.list-keys", "GET /spaces/{spaceId}/keys", access=Access.OPERATOR, errors=(NOT_FOUND,))
def list_of(view: View, request: ListKeysOf) -> Keys:
    """The keys of a space, oldest first, without their secrets."""
    return _list(view, spaces.find(view, request.space_id).id, request)


@operation(
    "spaces.revoke-key",
    "DELETE /spaces/{spaceId}/keys/{keyId}",
    access=Access.OPERATOR,
    urgent=True,
    errors=(NOT_FOUND,),
)
def revoke_of(context: Context, request: RevokeKeyOf) -> Revoked:
    """End a key of a space at once, at every node."""
    return _revoke(context, spaces.find(context, request.space_id).id, request)


# ---------------------------------------------------------------------- by the nodes


class NoteUses(Request, frozen=True):
    """keys: ids of those that were used since the node said so last."""

    keys: Annotated[tuple[Id, ...], Meta(max_length=USES_MAX)]


class Noted(Response, frozen=True):
    pass


@operation("keys.note-uses", access=Access.SYSTEM, repeatable=True)
def note_uses(context: Context, request: NoteUses) -> Noted:
    """Remember when keys were used last. Those that are gone are left out."""
    for key_id in request.keys:
        key = context.rows(KEYS).get(key_id)
        if key is not None:
            key_last_used.note(context, key.id, key.space)
    return Noted()


def uses_operation(keys: Sequence[str]) -> bytes:
    """The operation by which a node says which keys were used, USES_MAX at most."""
    return encode_operation("keys.note-uses", "", SYSTEM, 0, None, msgspec.json.encode(NoteUses(keys=tuple(keys))))


OVERLAP_SECONDS_DEFAULT = 86_400
OVERLAP_SECONDS_MAX = 30 * 86_400

_ERRORS = (NOT_FOUND, CONFLICT, RESOURCE_EXHAUSTED)


class RotateKey(Request, frozen=True):
    """overlap_seconds: for which the old key still works. expires_at: of the new key. hash: SHA-256 of its secret,
    filled in by the node."""

    key_id: Id
    expires_at: Time | None = None
    overlap_seconds: Annotated[int, Meta(ge=0, le=OVERLAP_SECONDS_MAX)] = OVERLAP_SECONDS_DEFAULT
    hash: bytes = b""


class RotateKeyOf(RotateKey, frozen=True, kw_only=True):
    space_id: Id


class RotatedKey(KeyView, frozen=True, kw_only=True):
    """The new key. replaces: id of the old one, which works until `replaced_expires_at`."""

    replaces: str
    replaced_expires_at: str


def _rotate(context: Context, space_id: str, request: RotateKey) -> RotatedKey:
    now_ms = context.wall_now_ms
    old = find(context, space_id, request.key_id)
    if old.expires_at_ms is not None and old.expires_at_ms <= now_ms:
        raise ApiError(CONFLICT, f"the key expired at {time_text(old.expires_at_ms)}; make another one")
    if old.expires_at_ms is not None and request.expires_at is None:
        text = f"expiresAt: is needed, for the key that is replaced ends at {time_text(old.expires_at_ms)}"
        raise ApiError(VALIDATION_FAILED, text)
    expires_at_ms = None if request.expires_at is None else time_ms(request.expires_at)
    new = make(context, space_id, old.name, old.permissions, expires_at_ms, request.hash)
    ends_at_ms = now_ms + 1000 * request.overlap_seconds
    if old.expires_at_ms is not None:
        ends_at_ms = min(ends_at_ms, old.expires_at_ms)
    context.rows(KEYS).put(msgspec.structs.replace(old, expires_at_ms=ends_at_ms))
    return RotatedKey(**_view_fields(new), replaces=old.id, replaced_expires_at=time_text(ends_at_ms))


@operation("keys.rotate", "POST /keys/{keyId}/rotate", permissions=ADMIN, errors=_ERRORS, front_fields=("hash",))
def rotate(context: Context, request: RotateKey) -> RotatedKey:
    """Make a key of this space in place of another, which goes on for a day unless told otherwise.

    The new secret is in this answer alone.
    """
    return _rotate(context, context.space, request)


@operation(
    "spaces.rotate-key",
    "POST /spaces/{spaceId}/keys/{keyId}/rotate",
    access=Access.OPERATOR,
    errors=_ERRORS,
    front_fields=("hash",),
)
def rotate_of(context: Context, request: RotateKeyOf) -> RotatedKey:
    """The same for a key of any space."""
    return _rotate(context, spaces.find(context, request.space_id).id, request)
