"""Measure the utilization of organizations, spaces, queues, quotas, pools and budgets, for metrics.

A scrape measures very many resources, so this module reads index sums and never scans all messages, holders or waiters.
The figures therefore include records that the sweep has not processed yet, such as a lease that has just expired. Each
resource's own query gives exact values. The keys of a quota or pool are only counted. Only the ages of a queue's ready
messages need records, and come from the bounded scan of `queue_stats`.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics import declined, queue_stats
from runstate_statemachine.leasing import keyed, wait_queue
from runstate_statemachine.primitives.budgets import caps, reservations
from runstate_statemachine.primitives.budgets import state as budgets
from runstate_statemachine.primitives.budgets.amounts import PLACES
from runstate_statemachine.primitives.budgets.state import BUDGETS, Budget
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.pools.state import POOLS, Pool
from runstate_statemachine.primitives.queues import state as queues
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DEAD_IN_QUEUE,
    DELAYED,
    FAILED_IN_QUEUE,
    LEASED,
    READY,
    STATE_COUNTS,
)
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import QUOTAS, Quota
from runstate_statemachine.primitives.tasks import hooks
from runstate_statemachine.runs import retention
from runstate_statemachine.store.tables import Ordered, Table, Usage
from runstate_statemachine.tenancy import metering, organizations, spaces
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS, Organization
from runstate_statemachine.tenancy.spaces import SPACES, Space


@dataclass(frozen=True, slots=True)
class Utilization:
    """The utilization of one resource.

    Attributes:
        space: ID of the resource's space. For an organization, its own ID.
        name: Name of the resource, or "" for a space.
        rank: Sort key. A busier resource has a higher rank.
        amounts: Measured values by name, without those that do not apply to the resource.
        currency: Currency of a budget.
        digits: A budget's amounts are in units of 10^-digits of its currency.
        scanned: The number of records that the measurement examined.
        by_build: A queue's amount `declined`, by the build that those tasks need. That is "" if none is known.
    """

    space: str
    name: str
    rank: tuple[int, int]
    amounts: dict[str, int]
    currency: str = ""
    digits: int = 0
    scanned: int = 1
    by_build: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, eq=False)
class Kind:
    """A type of resource. `in_space` indexes a space's resources by ID, and `measure` measures one of them."""

    name: str
    table: Table[Any]
    in_space: Ordered[Any]
    measure: Callable[[View, Any], Utilization]


def scan(now: Callable[[], View]) -> Iterator[tuple[str, Utilization]]:
    """Yield (kind, utilization) for every organization, then for each space and its resources.

    `now` returns a view of the current state. The state may change between items, because the scan keeps only its
    position.
    """
    view, last_made = now(), None
    while (one := next(view.rows(ORGANIZATIONS).ordered(organizations.ALL, 0, after=last_made), None)) is not None:
        last_made = organizations.ALL.order(one)
        yield ORGANIZATION, _organization(view, one)
        view = now()
    last_space = None
    while (space := next(view.rows(SPACES).ordered(spaces.ALL, 0, after=last_space), None)) is not None:
        last_space = space.id
        yield SPACE, _space(view, space)
        for kind in KINDS:
            view, last = now(), None
            while (
                resource := next(view.rows(kind.table).ordered(kind.in_space, space.id, after=last), None)
            ) is not None:
                last = resource.id
                yield kind.name, kind.measure(view, resource)
                view = now()


def count(view: View) -> int:
    """Return the number of items that `scan` yields. This visits every space."""
    records = len(view.rows(ORGANIZATIONS)) + len(view.rows(SPACES)) + sum(len(view.rows(kind.table)) for kind in KINDS)
    keys = (
        view.rows(table).count(keyed.IN_SPACE, one.id) for one in view.rows(SPACES).all() for table in (QUOTAS, POOLS)
    )
    return records - sum(keys)


# ---------------------------------------------------------------------- measurements


def _organization(view: View, organization: Organization) -> Utilization:
    used, most = metering.used(view, organization.id), organization.plan.operations_per_month
    permille = 0 if most is None else 1000 * used // max(most, 1)
    amounts = {
        "operations": used,
        "permille": permille,
        "agents": view.store.agents.per_organization.get(organization.id, 0),
    }
    return Utilization(organization.id, organization.name, (permille, used), amounts)


def _space(view: View, space: Space) -> Utilization:
    usage, most = view.store.usage.get(space.id) or Usage(), space.settings
    permille = max(1000 * usage.records // most.max_records, 1000 * usage.bytes // most.max_bytes)
    view.space = space.id
    amounts = {"records": usage.records, "permille": permille, "retention_ms": retention.shortened_by_memory(view) or 0}
    return Utilization(space.id, "", (permille, usage.records), amounts)


def _queue(view: View, queue: Queue) -> Utilization:
    rows = view.rows(MESSAGES)
    ready, delayed, leased = (rows.total(STATE_COUNTS, (queue.id, state)) for state in (READY, DELAYED, LEASED))
    dead, failed = rows.count(DEAD_IN_QUEUE, queue.id), rows.count(FAILED_IN_QUEUE, queue.id)
    amounts = {"ready": ready, "delayed": delayed, "leased": leased, "dead": dead, "failed": failed}
    amounts |= {"paused": ready if queue.paused else 0, "oldest_ms": 0, "unpolled_ms": 0}
    scanned = 1
    if ready:
        view.space = queue.space
        stats = queue_stats.collect(view, queue, {})
        amounts["oldest_ms"] = _age_ms(view, stats.since_ms)
        if (waiting := queue_stats.unserved(view, stats)) is not None:
            amounts["unpolled_ms"] = _age_ms(view, waiting.since_ms)
        scanned = stats.scanned
    by_build = {each.first.needs_build or "": each.size for each in declined.leftovers(view, queue.id)}
    amounts["pending_hooks"] = hooks.count_unsubmitted(view, queue.id)
    amounts["declined"] = sum(by_build.values())
    rank = (ready + dead + failed, delayed + leased)
    return Utilization(queue.space, queue.name, rank, amounts, scanned=scanned + len(by_build), by_build=by_build)


def _age_ms(view: View, since_ms: int | None) -> int:
    return 0 if since_ms is None else max(view.read_now_ms - since_ms, 0)


def _quota(view: View, quota: Quota) -> Utilization:
    limit = quota.rate.limit
    waiting = wait_queue.length(view, quotas.WAIT_QUEUE_KIND, quota.id) + wait_queue.length_of_keys(view, quota.id)
    used = algorithms.used(quota.rate, quota.meter, view.read_now_ms)
    amounts = {"units": limit, "used": used, "waiting": waiting, "keys": keyed.count(view, QUOTAS, quota.id)}
    amounts["permille"] = 1000 * used // limit
    return Utilization(quota.space, quota.name, (waiting, amounts["permille"]), amounts)


def _pool(view: View, pool: Pool) -> Utilization:
    waiting, held = (
        wait_queue.length(view, pools.WAIT_QUEUE_KIND, pool.id) + wait_queue.length_of_keys(view, pool.id),
        view.rows(pools.GRANTS).total(pools.IN_USE, pool.id),
    )
    amounts = {"units": pool.units, "used": held, "waiting": waiting, "keys": keyed.count(view, POOLS, pool.id)}
    amounts["permille"] = 1000 * held // max(pool.units, 1)
    return Utilization(pool.space, pool.name, (waiting, amounts["permille"]), amounts)


def _budget(view: View, budget: Budget) -> Utilization:
    limit, spent, at_cap = budget.limit, budgets.spent(view, budget), caps.count(view, budget)
    waiting = wait_queue.length(view, budgets.WAIT_QUEUE_KIND, budget.id) + wait_queue.length_of_keys(view, budget.id)
    amounts = {"limit": limit, "spent": spent, "waiting": waiting, "keys_at_cap": at_cap}
    if budget.is_split:  # the limit applies to each key, so the total has no remainder
        rank = (1000 if at_cap else 0, spent)
    else:
        left = limit - spent - reservations.held(view, budget)
        amounts |= {"left": max(left, 0), "permille": 1000 - 1000 * left // limit if limit else 0}
        rank = (amounts["permille"], limit)
    return Utilization(budget.space, budget.name, rank, amounts, budget.currency, budget.scale + PLACES)


ORGANIZATION = "organization"
SPACE = "space"
KINDS = (
    Kind("queue", QUEUES, queues.IN_SPACE, _queue),
    Kind("quota", QUOTAS, quotas.IN_SPACE, _quota),
    Kind("pool", POOLS, pools.POOLS_IN_SPACE, _pool),
    Kind("budget", BUDGETS, budgets.IN_SPACE, _budget),
)
