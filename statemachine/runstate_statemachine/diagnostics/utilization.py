"""How full things are: plans, spaces, queues, quotas, pools and budgets, by the sums kept of each. For metrics.

Made for looking at very many of them again and again: nothing here goes through messages, holders or waiters. So what
the sweep has yet to do (a lease that has just lapsed, what is pending in a run that ended) counts still. Whoever wants
one thing to the unit asks its own view.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from runstate_statemachine.core.context import View
from runstate_statemachine.leasing import wait_queue
from runstate_statemachine.primitives.budgets import reservations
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
    LEASED,
    PENDING_IN_RUN,
    READY,
    STATE_COUNTS,
    UNSETTLED_IN_QUEUE,
)
from runstate_statemachine.primitives.queues.state import QUEUES, Queue
from runstate_statemachine.primitives.quotas import algorithms
from runstate_statemachine.primitives.quotas import state as quotas
from runstate_statemachine.primitives.quotas.state import QUOTAS, Quota
from runstate_statemachine.schema.types import COUNT_MAX
from runstate_statemachine.store.tables import Ordered, Table, Usage
from runstate_statemachine.tenancy import metering, organizations, spaces
from runstate_statemachine.tenancy.organizations import ORGANIZATIONS, Organization
from runstate_statemachine.tenancy.spaces import SPACES, Space

RUNS_SCAN_MAX = 16  # with something in a queue, the oldest first, for the one that waits longest
PENDING_SCAN_MAX = 16  # of what is pending in each of them


@dataclass(frozen=True, slots=True)
class Utilization:
    """One thing. space: its space's id, of an organization its own. name: "" of a space itself. rank: the higher, the
    more it deserves a look.

    amounts: by what they are of. currency, digits: of a budget, whose amounts count 10^-digits of that currency.
    """

    space: str
    name: str
    rank: tuple[int, int]
    amounts: dict[str, int]
    currency: str = ""
    digits: int = 0


@dataclass(frozen=True, eq=False)
class Kind:
    """One sort of things. in_space: those of a space in order of their ids. measure: how full one of them is."""

    name: str
    table: Table[Any]
    in_space: Ordered[Any]
    measure: Callable[[View, Any], Utilization]


def scan(now: Callable[[], View]) -> Iterator[tuple[str, Utilization]]:
    """All things, each with its kind: organizations, then a space and what is in it. now: the state as it is.

    Whoever goes through them may let the state change in between, for nothing is kept from one thing to the next but
    where it was.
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
            while (thing := next(view.rows(kind.table).ordered(kind.in_space, space.id, after=last), None)) is not None:
                last = thing.id
                yield kind.name, kind.measure(view, thing)
                view = now()


def count(view: View) -> int:
    """How many things there are in all."""
    return len(view.rows(ORGANIZATIONS)) + len(view.rows(SPACES)) + sum(len(view.rows(kind.table)) for kind in KINDS)


# ---------------------------------------------------------------------- measuring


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
    return Utilization(space.id, "", (permille, usage.records), {"records": usage.records, "permille": permille})


def _queue(view: View, mailbox: Queue) -> Utilization:
    rows = view.rows(MESSAGES)
    ready, delayed, leased = (rows.total(STATE_COUNTS, (mailbox.id, state)) for state in (READY, DELAYED, LEASED))
    dead = rows.count(DEAD_IN_QUEUE, mailbox.id)
    amounts = {"ready": ready, "delayed": delayed, "leased": leased, "dead": dead}
    amounts["oldest_ms"] = _oldest_ready_age_ms(view, mailbox) if ready else 0
    return Utilization(mailbox.space, mailbox.name, (ready + dead, delayed + leased), amounts)


def _oldest_ready_age_ms(view: View, mailbox: Queue) -> int:
    """For how long the one that waits longest has been ready, as far as one look at the oldest runs tells."""
    rows, oldest_ms, after = view.rows(MESSAGES), view.lease_now_ms, None
    for _ in range(RUNS_SCAN_MAX):
        first = next(rows.ordered(UNSETTLED_IN_QUEUE, mailbox.id, after=after), None)
        if first is None:
            break
        after = (first.scope_id, COUNT_MAX << 64)  # behind all of that run
        for pending in islice(rows.ordered(PENDING_IN_RUN, first.scope_id), PENDING_SCAN_MAX):
            if pending.mailbox_id == mailbox.id and pending.state == READY:
                oldest_ms = min(oldest_ms, pending.ready_ms)
                break
    # The last entry may be long ago, most of all in a queue that nobody works on.
    return view.lease_now_ms - oldest_ms + view.read_now_ms - view.wall_now_ms


def _quota(view: View, quota: Quota) -> Utilization:
    limit, waiting = quota.rate.limit, wait_queue.length(view, quotas.WAIT_QUEUE_KIND, quota.id)
    used = algorithms.used(quota.rate, quota.meter, view.read_now_ms)
    amounts = {"units": limit, "used": used, "waiting": waiting}
    return Utilization(quota.space, quota.name, (waiting, 1000 * used // limit), amounts)


def _pool(view: View, pool: Pool) -> Utilization:
    waiting, held = (
        wait_queue.length(view, pools.WAIT_QUEUE_KIND, pool.id),
        view.rows(pools.GRANTS).total(pools.IN_USE, pool.id),
    )
    amounts = {"units": pool.units, "used": held, "waiting": waiting}
    return Utilization(pool.space, pool.name, (waiting, 1000 * held // max(pool.units, 1)), amounts)


def _budget(view: View, budget: Budget) -> Utilization:
    limit = budget.limit
    left = limit - budgets.spent(view, budget) - reservations.held(view, budget)
    permille = 1000 - 1000 * left // limit if limit else 0
    amounts = {"limit": limit, "left": max(left, 0), "permille": permille}
    return Utilization(budget.space, budget.name, (permille, limit), amounts, budget.currency, budget.scale + PLACES)


ORGANIZATION = "organization"
SPACE = "space"
KINDS = (
    Kind("queue", QUEUES, queues.IN_SPACE, _queue),
    Kind("quota", QUOTAS, quotas.IN_SPACE, _quota),
    Kind("pool", POOLS, pools.POOLS_IN_SPACE, _pool),
    Kind("budget", BUDGETS, budgets.IN_SPACE, _budget),
)
