"""Operations that delete a quota, pool or budget that is not in use.

No waiter, held grant, active reservation, queue or unsettled task ever refers to a deleted resource. Finished records
may: ended grants, reservations and tasks stay until their own retention ends. A deletion therefore changes a constant
number of records, however long a budget's ledger is. Its name is free at once, and a new resource gets a new ID.

The checks read stored states, so a lease or wait that has just expired counts as in use until the sweep ends it.
"""

from collections.abc import Iterator
from typing import Any

from runstate_statemachine.core import settings_history
from runstate_statemachine.core.context import Context, View
from runstate_statemachine.core.declarations import Audit, Permission, event_types, operation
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
from runstate_statemachine.schema.types import Response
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
    _require_unused(
        "quota", quota.name, *_waiters(context, quotas.WAIT_QUEUE_KIND, quota.id), *_work(context, quota.id)
    )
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
    held = context.rows(pools.GRANTS).total(pools.IN_USE, pool.id)
    _require_unused(
        "pool",
        pool.name,
        *_counted(held, "held slot", "wait until it is idle"),
        *_counted(keyed.count(context, pools.POOLS, pool.id), "key", "wait until each has been idle for a minute"),
        *_waiters(context, pools.WAIT_QUEUE_KIND, pool.id),
        *_work(context, pool.id),
    )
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
    active = context.rows(reservations.RESERVATIONS).total(reservations.ACTIVE_COUNT, budget.id)
    _require_unused(
        "budget",
        budget.name,
        *_counted(active, "active reservation", "settle or void each one"),
        *_waiters(context, budgets.WAIT_QUEUE_KIND, budget.id),
        *_counted(wait_queue.length_of_keys(context, budget.id), "waiting client", "wait until it is idle"),
        *_work(context, budget.id),
    )
    spending.forget(context, budget.id)
    keys.clean_up(context, budget.id, None)
    return _delete(context, budgets.BUDGETS, "budget", budget.id, budget.name)


def _waiters(view: View, kind: str, resource_id: str) -> Iterator[tuple[str, str]]:
    return _counted(wait_queue.size(view, kind, resource_id), "waiting client", "wait until it is idle")


def _work(view: View, resource_id: str) -> Iterator[tuple[str, str]]:
    """Yield the cause and remedy if queues or unsettled tasks require the resource."""
    view.search(view.rows(queues.QUEUES).count(queues.IN_SPACE, view.space))
    in_space = view.rows(queues.QUEUES).ordered(queues.IN_SPACE, view.space)
    if names := [queue.name for queue in in_space if resource_id in queue.needs.ids()]:
        more = f" and {len(names) - 1} more" if len(names) > 1 else ""
        yield f"it is required by queue {names[0]!r}{more}", "change the queue's requirements"
    if tasks := view.rows(MESSAGES).total(REQUIRED_BY, resource_id):
        yield f"it is required by {pluralize(tasks, 'unfinished job')}", "wait for each one or cancel it"


def _counted(count: int, noun: str, remedy: str) -> Iterator[tuple[str, str]]:
    if count:
        yield f"it has {pluralize(count, noun)}", remedy


def _require_unused(noun: str, name: str, *uses: tuple[str, str]) -> None:
    """Raise CONFLICT if there is any use, given as its cause and remedy."""
    if uses:
        explained = "; ".join(f"{cause} ({remedy})" for cause, remedy in uses)
        raise ApiError(CONFLICT, f"failed to delete {noun} {name!r}: {explained}")


def _delete(context: Context, table: Table[Any], aggregate: str, resource_id: str, name: str) -> ResourceDeleted:
    context.rows(table).delete(resource_id)
    settings_history.delete(context, resource_id)
    context.emit(f"{aggregate}.deleted", (aggregate, resource_id), name=name)
    return ResourceDeleted(resource_id, name, deleted=True)
