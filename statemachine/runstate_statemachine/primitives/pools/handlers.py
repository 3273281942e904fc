"""Operations and queries on pools: create, declare by name, resize, get and list.

Names are unique within a space. Creating or declaring an existing pool checks its total; only `PATCH` changes it. No
response in this module contains a token.
"""

from itertools import islice
from typing import Annotated, TypeAlias

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, operation, query
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import POOLS, POOLS_IN_SPACE, Grant, Pool
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, RESOURCE_EXHAUSTED, ApiError
from runstate_statemachine.schema.types import COUNT_MAX, Id, LimitKey, Name, Request, Response, time_text

POOLS_MAX = 10_000  # per space, because the list is not paginated
GRANTS_SHOWN_MAX = 10_000  # per response

Units: TypeAlias = Annotated[int, Meta(ge=1, le=COUNT_MAX)]
CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})


class CreatePool(Request, frozen=True):
    """Create a pool with a total of `units`."""

    name: Name
    units: Units


class DeclarePool(Request, frozen=True):
    """Declare a pool with a total of `units`. Without `units`, only look it up."""

    name: Name
    units: Units | None = None
    accept_earlier: bool = False


class ResizePool(Request, frozen=True):
    permit_id: Id
    units: Units


class OnePool(Request, frozen=True):
    permit_id: Id


class GetPool(Request, frozen=True):
    permit_id: Id
    key: LimitKey | None = None


class ListPools(Request, frozen=True):
    pass


class PoolDeclared(Response, frozen=True):
    """The settings of a pool. `units` and `unitsTotal` are the same number."""

    id: str
    name: str
    units: int
    units_total: int


class GrantView(Response, frozen=True):
    """Units that one client holds. `leaseSeconds` is the lease duration after each renewal."""

    id: str
    scope_id: str
    holder: str
    holder_session: str
    units: int
    generation: int
    acquired_at: str
    lease_expires_at: str
    lease_seconds: int


class PoolView(Response, frozen=True):
    """A pool and its current usage.

    - `unitsAvailable`: Units that are neither held nor reserved for a waiter.
    - `waiting`: The number of waiters, including those for its keys.
    - `grantCount`: The number of live grants.
    - `grants`: The live grants, earliest expiry first. A response contains at most 10,000.
    - `keys`: The number of keys that are in use or were recently, if any. Only `waiting` includes them.
    """

    id: str
    name: str
    units: int
    units_total: int
    units_in_use: int
    units_available: int
    waiting: int
    grant_count: int
    grants: list[GrantView]
    keys: int | UnsetType = UNSET


class PoolViews(Response, frozen=True):
    permits: list[PoolView]


@operation(
    "permits.create",
    "POST /permits",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(CONFLICT,),
    events=("permit.created",),
)
def create(context: Context, request: CreatePool) -> PoolDeclared:
    """Create a pool.

    If a pool with this name and total exists, it is returned. Fails with CONFLICT if its total differs.
    """
    pool = pools.find_by_name(context, request.name)
    return _add(context, request.name, request.units) if pool is None else _check_settings(context, pool, request.units)


def _look_up(view: View, request: DeclarePool) -> PoolDeclared | None:
    pool = pools.find_by_name(view, request.name)
    if pool is not None:
        return _check_settings(view, pool, request.units, accept_earlier=request.accept_earlier)
    if request.units is None:
        raise ApiError(NOT_FOUND, f"there is no pool {request.name!r} in this space")
    return None


@operation(
    "permits.declare",
    "PUT /permits/by-name/{name}",
    permissions=CONFIGURE,
    idempotent=True,
    lookup=_look_up,
    later_fields=settings_history.LATER_FIELDS,
    drains=True,
    audit=Audit.FULL,
    statuses=(200, 201),
    errors=(NOT_FOUND, CONFLICT),
    events=("permit.created",),
)
def declare(context: Context, request: DeclarePool) -> PoolDeclared:
    """Get a pool by name, or create it.

    Fails with NOT_FOUND if the pool does not exist and `units` is omitted, and with CONFLICT if it exists with a
    different total.

    With `acceptEarlier`, settings that an update has replaced are accepted too, and the response has the current ones.
    Without it, that CONFLICT has `earlier: true` in its details.
    """
    assert request.units is not None  # otherwise the lookup has already responded
    return _add(context, request.name, request.units)


@operation(
    "permits.resize",
    "PATCH /permits/{permitId}",
    permissions=CONFIGURE,
    when_full=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND,),
    events=("permit.resized", "permit.waiter-signaled"),
)
def resize(context: Context, request: ResizePool) -> PoolDeclared:
    """Change the total number of units in a pool.

    If more units are held than the new total, holders keep them, and nothing is granted until usage fits. Waiters that
    need more than the new total are cancelled.
    """
    pool = pools.find(context, request.permit_id)
    keyed.require_named(pool)
    if pool.units == request.units:
        return _summary(pool)
    settings_history.remember(context, pool.id, "units", {"units": pool.units})
    return _summary(pools.resize(context, pool, request.units))


@query("permits.list", "GET /permits")
def list_all(view: View, request: ListPools) -> PoolViews:
    """List all pools and their holders, oldest pool first."""
    left, found = GRANTS_SHOWN_MAX, []
    for pool in view.rows(POOLS).ordered(POOLS_IN_SPACE, view.space):
        found.append(_view(view, pool, left))
        left -= len(found[-1].grants)
    return PoolViews(permits=found)


@query("permits.get", "GET /permits/{permitId}", errors=(NOT_FOUND,))
def get(view: View, request: GetPool) -> PoolView:
    """Get a pool, or one of its keys, and its holders."""
    pool = pools.find(view, request.permit_id)
    if request.key is not None:
        found = keyed.find(view, POOLS, pool.id, request.key) or pools.unused_key(view, pool, request.key, "")
        pool = replace(found, units=pool.units)  # an update may not have reached the key yet
    return replace(_view(view, pool, GRANTS_SHOWN_MAX), id=pool.id or request.permit_id)


def _add(context: Context, name: str, units: int) -> PoolDeclared:
    rows = context.rows(POOLS)
    if rows.count(POOLS_IN_SPACE, context.space) >= POOLS_MAX:
        raise ApiError(
            RESOURCE_EXHAUSTED, f"failed to create pool {name!r}: the space has its maximum of {POOLS_MAX} pools"
        )
    pool = rows.put(Pool(id=context.new_id("prm"), space=context.space, name=name, units=units))
    context.emit("permit.created", ("permit", pool.id), name=name, units=units)
    context.mark_created()
    return _summary(pool)


def _check_settings(view: View, pool: Pool, units: int | None, *, accept_earlier: bool = False) -> PoolDeclared:
    differs = units is not None and units != pool.units
    earlier = differs and settings_history.had(view, pool.id, "units", {"units": units})
    if differs and not (earlier and accept_earlier):
        text = (
            f"pool {pool.name!r} already exists with different settings: units is {pool.units}, not {units}; "
            f"use the existing settings, or change them with PATCH /permits/{pool.id}"
        )
        raise settings_history.conflict(text, ["units"], earlier=earlier)
    return _summary(pool)


def _summary(pool: Pool) -> PoolDeclared:
    return PoolDeclared(pool.id, pool.name, pool.units, pool.units)


def _view(view: View, pool: Pool, grants_max: int) -> PoolView:
    return PoolView(
        id=pool.id,
        name=pool.name,
        units=pool.units,
        units_total=pool.units,
        units_in_use=pools.in_use(view, pool, GRANTS_SHOWN_MAX),
        units_available=pools.available(view, pool, GRANTS_SHOWN_MAX),
        waiting=pools.waiter_count(view, pool) + wait_queue.length_of_keys(view, pool.id),
        grant_count=pools.live_grant_count(view, pool),
        grants=[_grant_view(view, grant) for grant in islice(pools.live_grants(view, pool), grants_max)],
        keys=keyed.count(view, POOLS, pool.id) or UNSET,
    )


def _grant_view(view: View, grant: Grant) -> GrantView:
    lease = grant.lease
    return GrantView(
        id=grant.id,
        scope_id=grant.scope_id,
        holder=lease.holder,
        holder_session=lease.session,
        units=grant.units,
        generation=lease.generation,
        acquired_at=time_text(lease.since_ms),
        lease_expires_at=view.lease_text(lease.deadline_ms),
        lease_seconds=lease.seconds,
    )
