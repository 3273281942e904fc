"""What goes wrong where people share something: pools and quotas for which somebody waits too long, quotas that cool
down, budgets that are nearly used up, barriers at which the last ones do not come.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice

from msgspec import UNSET

from statemachine import allowances, amounts, barriers, budgets, lines, places, pools, reservations
from statemachine.allowances import Allowance
from statemachine.barriers import Barrier
from statemachine.budgets import Budget
from statemachine.context import View
from statemachine.lines import UNSIGNALLED, WAITERS, Waiter
from statemachine.past import Past, Told
from statemachine.troubles import MINUTE_MS, Found, Trouble, lasting, many, since
from statemachine.types import time_text

FIRST_MS = MINUTE_MS  # that somebody who is first in line has waited
ALONE_MS = 3 * MINUTE_MS  # since the last one arrived at a barrier
NEARLY_PERCENT = 90  # of a budget, spent and reserved
BARRIERS_MAX = 2_000  # that one look judges


def found(view: View, past: Past) -> Iterator[Found]:
    """All that is found in the space."""
    for pool in view.rows(pools.POOLS).ordered(pools.POOLS_IN_SPACE, view.space):
        yield from _first_in_line(view, pools.LINES, pool.id)
    for quota in view.rows(allowances.ALLOWANCES).ordered(allowances.IN_SPACE, view.space):
        if quota.cooldown_until_ms > view.told_now_ms:
            paused = past.pauses.get(quota.id)
            since_ms = None if paused is None else paused.at_ms
            yield Found("COOLDOWN", since_ms, quota.id, partial(_cooling, view, quota, paused))
        else:
            yield from _first_in_line(view, allowances.LINES, quota.id)
    for budget in view.rows(budgets.BUDGETS).ordered(budgets.IN_SPACE, view.space):
        # What is told by records is never less than what is so by now, and costs next to nothing.
        if _is_nearly_used(budget, budget.spent + reservations.held(view, budget)):
            spent, reserved = budgets.spent(view, budget), reservations.reserved(view, budget)
            if _is_nearly_used(budget, spent + reserved):
                yield Found("BUDGET", None, budget.id, partial(_nearly_used, budget, spent, reserved))
    for barrier in islice(view.rows(barriers.BARRIERS).ordered(barriers.OPEN_IN_SPACE, view.space), BARRIERS_MAX):
        last = barriers.last_arrival(view, barrier)
        if last is None or view.told_now_ms - last.at_ms < ALONE_MS or barriers.seen(view, barrier) != barriers.OPEN:
            continue
        yield Found("BARRIER", last.at_ms, barrier.id, partial(_waiting_at, view, barrier, last.at_ms))


def _first_in_line(view: View, kind: str, line: str) -> Iterator[Found]:
    first = view.rows(WAITERS).first(UNSIGNALLED, (kind, line))
    if first is None:
        return
    if not lines.standing(view, first):
        first = lines.head(view, kind, line, unsignalled=True)
    if first is not None and view.told_now_ms - first.since_ms >= FIRST_MS:
        yield Found("STARVED", first.since_ms, first.id, partial(_starved, view, first))


def _is_nearly_used(budget: Budget, amount: int) -> bool:
    return amount * 100 > budget.limit * NEARLY_PERCENT


def _starved(view: View, first: Waiter) -> Trouble:
    thing, waiting = places.thing_of(view, first.kind, first.line), lines.length(view, first.kind, first.line)
    what = "pool" if first.kind == pools.LINES else "quota"
    holders = ", ".join(repr(held.holder) for held in thing.held_by)
    return Trouble(
        kind="STARVED",
        severity="warn",
        id=first.id,
        name=thing.name,
        message=f"{first.holder!r} has waited for {many(first.units, 'unit')} of the {what} {thing.name!r} for "
        f"{lasting(view.told_now_ms - first.since_ms)} and is first of {waiting} in line; {thing.free} of {thing.of} "
        f"are free{', held by ' + holders if holders else ''}.",
        since=since(first.since_ms),
        scope_id=first.scope_id,
        holder=first.holder,
        waiting=waiting,
        units=first.units,
        free=thing.free,
        held_by=thing.held_by,
    )


def _cooling(view: View, quota: Allowance, paused: Told | None) -> Trouble:
    waiting, until = lines.length(view, allowances.LINES, quota.id), time_text(quota.cooldown_until_ms)
    reason = None if paused is None else paused.payload.get("reason")
    left = lasting(quota.cooldown_until_ms - view.told_now_ms)
    return Trouble(
        kind="COOLDOWN",
        severity="warn",
        id=quota.id,
        name=quota.name,
        message=f"The quota {quota.name!r} cools down for another {left}{f' ({reason})' if reason else ''}; "
        f"{waiting} in line.",
        since=since(None if paused is None else paused.at_ms),
        waiting=waiting,
        until=until,
        reason=reason or UNSET,
    )


def _nearly_used(budget: Budget, spent: int, reserved: int) -> Trouble:
    percent = (spent + reserved) * 100 // budget.limit if budget.limit else 100
    spent_minor, reserved_minor, _ = amounts.balance(budget.limit, spent, reserved)
    return Trouble(
        kind="BUDGET",
        severity="warn",
        id=budget.id,
        name=budget.name,
        message=f"{percent} % of the budget {budget.name!r} is spent or reserved.",
        currency=budget.currency,
        scale=budget.scale,
        limit_minor=str(budget.terms.limit_minor),
        spent_minor=str(spent_minor),
        reserved_minor=str(reserved_minor),
        limit=amounts.text(budget.limit, budget.scale),
        spent=amounts.text(spent, budget.scale),
        reserved=amounts.text(reserved, budget.scale),
    )


def _waiting_at(view: View, barrier: Barrier, last_ms: int) -> Trouble:
    arrived, name = barriers.arrived(view, barrier), barrier.name or barrier.id
    return Trouble(
        kind="BARRIER",
        severity="warn",
        id=barrier.id,
        name=name,
        message=f"{arrived} of {barrier.target} have arrived at the barrier {name!r}, the last of them "
        f"{lasting(view.told_now_ms - last_ms)} ago.",
        since=since(last_ms),
        scope_id=barrier.scope_id,
        arrived=arrived,
        target=barrier.target,
    )
