"""Operations that delete a quota, pool or budget that is not in use, and the query that says what uses one.

No waiter, held grant, active reservation, queue or unsettled task ever refers to a deleted resource. Finished records
may: ended grants, reservations and tasks stay until their own retention ends. A deletion therefore changes a constant
number of records, however long a budget's ledger is. Its name is free at once, and a new resource gets a new ID.

The checks read stored states, so a lease or wait that has just expired counts as in use until the sweep ends it.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import READ, Audit, Permission, event_types, operation, query
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.primitives.budgets import keys, reservations, spending
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.handlers import OneBudget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.handlers import OnePool
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import REQUIRED_BY
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.handlers import OneAllowance
from runstate_statemachine.schema.errors import CONFLICT, NOT_FOUND, ApiError
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.schema.types import Request, Response, Text
from runstate_statemachine.store.tables import Table

CONFIGURE = frozenset({Permission.RESOURCE_CONFIG})

event_types(
    allowance_deleted="a quota was deleted",
    permit_deleted="a pool was deleted",
    budget_deleted="a budget was deleted",
)


class ResourceDeleted(Response, frozen=True):
    """The quota, pool or budget that was deleted."""

    id: str
    name: str
    deleted: bool


class GetUses(Request, frozen=True):
    ids: Text


class Uses(Response, frozen=True):
    """For each resource, every use that prevents its deletion, with the remedy. An unknown ID is omitted."""

    uses: dict[str, list[str]]


@query("ops.uses", "GET /ops/uses", permissions=READ)
def get_uses(view: View, request: GetUses) -> Uses:
    """Say why quotas, pools and budgets cannot be deleted. `ids` has their IDs, separated by commas."""
    required_by = _queues_by_resource(view)
    uses = {}
    for resource_id in request.ids.split(","):
        for table, uses_of in _KINDS:
            resource = view.rows(table).get(resource_id)
            if resource is not None and resource.space == view.space:
                uses[resource_id] = [*uses_of(view, resource_id), *_work(view, resource_id, required_by)]
    return Uses(uses)


@operation(
    "allowances.delete",
    "DELETE /allowances/{allowanceId}",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("allowance.deleted",),
    since=2,
)
def delete_quota(context: Context, request: OneAllowance) -> ResourceDeleted:
    """Delete a quota, with its usage and cooldown. Its keys are deleted when they are idle.

    Fails with CONFLICT while a client waits for it, or a queue or an unfinished task requires it.
    """
    quota = quotas.find(context, request.allowance_id)
    keyed.require_named(quota)
    _require_unused(context, "quota", quota.id, quota.name, *_quota_uses(context, quota.id))
    return _delete(context, quotas.QUOTAS, "allowance", quota.id, quota.name)


@operation(
    "permits.delete",
    "DELETE /permits/{permitId}",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("permit.deleted",),
    since=2,
)
def delete_pool(context: Context, request: OnePool) -> ResourceDeleted:
    """Delete a pool.

    Fails with CONFLICT while a client holds or waits for its units, it has keys, or a queue or an unfinished task
    requires it.
    """
    pool = pools.find(context, request.permit_id)
    keyed.require_named(pool)
    _require_unused(context, "pool", pool.id, pool.name, *_pool_uses(context, pool.id))
    return _delete(context, pools.POOLS, "permit", pool.id, pool.name)


@operation(
    "budgets.delete",
    "DELETE /budgets/{budgetId}",
    permissions=CONFIGURE,
    drains=True,
    audit=Audit.FULL,
    errors=(NOT_FOUND, CONFLICT),
    events=("budget.deleted",),
    since=2,
)
def delete_budget(context: Context, request: OneBudget) -> ResourceDeleted:
    """Delete a budget, with its keys and its record of spending.

    Fails with CONFLICT while it has an active reservation, or a queue or an unfinished task requires it.
    """
    budget = budgets.find(context, request.budget_id)
    _require_unused(context, "budget", budget.id, budget.name, *_budget_uses(context, budget.id))
    spending.forget(context, budget.id)
    keys.clean_up(context, budget.id, None)
    return _delete(context, budgets.BUDGETS, "budget", budget.id, budget.name)


def _quota_uses(view: View, quota_id: str) -> Iterator[str]:
    return _waiters(view, quotas.WAIT_QUEUE_KIND, quota_id)


def _pool_uses(view: View, pool_id: str) -> Iterator[str]:
    yield from _counted(view.rows(pools.GRANTS).total(pools.IN_USE, pool_id), "held slot", "wait until it is idle")
    yield from _counted(keyed.count(view, pools.POOLS, pool_id), "key", "wait until each has been idle for a minute")
    yield from _waiters(view, pools.WAIT_QUEUE_KIND, pool_id)


def _budget_uses(view: View, budget_id: str) -> Iterator[str]:
    active = view.rows(reservations.RESERVATIONS).total(reservations.ACTIVE_COUNT, budget_id)
    yield from _counted(active, "active reservation", "settle or void each one")
    yield from _waiters(view, budgets.WAIT_QUEUE_KIND, budget_id)
    yield from _counted(wait_queue.length_of_keys(view, budget_id), "waiting client", "wait until it is idle")


_KINDS: list[tuple[Table[Any], Callable[[View, str], Iterator[str]]]] = [
    (quotas.QUOTAS, _quota_uses),
    (pools.POOLS, _pool_uses),
    (budgets.BUDGETS, _budget_uses),
]


def _waiters(view: View, kind: str, resource_id: str) -> Iterator[str]:
    return _counted(wait_queue.size(view, kind, resource_id), "waiting client", "wait until it is idle")


def _queues_by_resource(view: View) -> dict[str, list[str]]:
    """Return the names of the queues that require each resource."""
    view.search(view.rows(queues.QUEUES).count(queues.IN_SPACE, view.space))
    names = defaultdict(list)
    for queue in view.rows(queues.QUEUES).ordered(queues.IN_SPACE, view.space):
        for resource_id in queue.needs.ids():
            names[resource_id].append(queue.name)
    return names


def _work(view: View, resource_id: str, required_by: dict[str, list[str]]) -> Iterator[str]:
    """Yield the uses of the resource by queues and unsettled tasks."""
    if names := required_by.get(resource_id):
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield f"it is required by queue {names[0]!r}{more} (change the queue's requirements)"
    if tasks := view.rows(MESSAGES).total(REQUIRED_BY, resource_id):
        yield f"it is required by {pluralize(tasks, 'unfinished job')} (wait for each one or cancel it)"


def _counted(count: int, noun: str, remedy: str) -> Iterator[str]:
    if count:
        yield f"it has {pluralize(count, noun)} ({remedy})"


def _require_unused(view: View, noun: str, resource_id: str, name: str, *own_uses: str) -> None:
    """Raise CONFLICT if the resource has any of the uses of its kind, or work requires it."""
    if uses := [*own_uses, *_work(view, resource_id, _queues_by_resource(view))]:
        raise ApiError(CONFLICT, f"failed to delete {noun} {name!r}: {'; '.join(uses)}")


def _delete(context: Context, table: Table[Any], aggregate: str, resource_id: str, name: str) -> ResourceDeleted:
    context.rows(table).delete(resource_id)
    settings_history.delete(context, resource_id)
    context.emit(f"{aggregate}.deleted", (aggregate, resource_id), name=name)
    return ResourceDeleted(resource_id, name, deleted=True)
