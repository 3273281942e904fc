"""Authenticate and authorize requests, during apply or after a ReadIndex, so never against stale state.

The order of checks is fixed, so that a response leaks nothing: valid key (401), matching space (403), space not
suspended (403), idempotency record, permission (403).
"""

from runstate_statemachine.core.context import View
from runstate_statemachine.core.declarations import Access, Operation, Permission, Query
from runstate_statemachine.schema.errors import FORBIDDEN, SPACE_SUSPENDED, UNAUTHENTICATED, ApiError
from runstate_statemachine.schema.log_entry import OPERATOR, SYSTEM
from runstate_statemachine.tenancy.api_keys import BY_HASH, KEYS, ApiKey
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS
from runstate_statemachine.tenancy.spaces import SPACES

# Looking up an enum member costs as much as the rest of a check.
_SPACE, _KEY, _OPERATOR, _SYSTEM = Access.SPACE, Access.KEY, Access.OPERATOR, Access.SYSTEM


def authenticate(view: View, declared: Operation | Query) -> ApiKey | None:
    """Return the request's API key, or None for the operator and the cluster itself.

    Raises UNAUTHENTICATED, SPACE_SUSPENDED, or FORBIDDEN for another space or an operator request.
    """
    actor, known = view.actor, view.store.auth_cache.known
    if declared.access is _SPACE and (caller := known.get((actor, view.space))) is not None:
        key, space, organization = caller
        if key.expires_at_ms is None or key.expires_at_ms > view.read_now_ms:
            view.space, view.organization = space.id, organization
            return key  # type: ignore[no-any-return]
    if actor in (OPERATOR, SYSTEM):
        if actor == SYSTEM and declared.access is _SYSTEM:
            return None
        if actor == OPERATOR and declared.access is _OPERATOR:
            return None
        raise ApiError(UNAUTHENTICATED, "this request requires an API key of the space")
    key = view.rows(KEYS).find(BY_HASH, actor)
    space = None if key is None else view.rows(SPACES).get(key.space)
    # Queries use the current time. On an idle cluster, the key would otherwise stay valid until the next entry.
    expired = key is not None and key.expires_at_ms is not None and key.expires_at_ms <= view.read_now_ms
    if key is None or space is None or space.deleted or expired:
        raise ApiError(UNAUTHENTICATED, "the API key is unknown, expired or revoked")
    if declared.access is _OPERATOR:
        raise ApiError(FORBIDDEN, "this request requires the operator key")
    if declared.access is not _KEY:
        if key.space != view.space:
            raise ApiError(FORBIDDEN, "the API key belongs to another space")
        view.space = space.id  # an equal string, so that all records of the space share one object
        view.organization = organization = view.rows(ORGANIZATIONS)[space.organization_id]
        if space.suspended or organization.suspended:
            what = "space" if space.suspended else "organization of the space"
            raise ApiError(SPACE_SUSPENDED, f"the {what} is suspended; ask the operator to resume it")
        known[actor, space.id] = key, space, organization
    return key


def require_permission(
    key: ApiKey | None, declared: Operation | Query, permissions: frozenset[Permission] | None = None
) -> None:
    """Raise FORBIDDEN if the key has none of the required permissions.

    `permissions` overrides the declared ones, for a part of the request that needs less.
    """
    required = declared.permissions if permissions is None else permissions
    if key is None or declared.access is _SYSTEM or declared.access is _KEY or not required:
        return
    if required.isdisjoint(key.permissions):
        needed = " or ".join(sorted(required))
        raise ApiError(FORBIDDEN, f"the API key lacks the permission {needed}")
