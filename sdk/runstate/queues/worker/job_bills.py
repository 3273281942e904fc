"""Open the bills of one attempt at a job, from the reservations that admitted it. For the private loop only."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from runstate._core.resources.lookup import get_by_name, is_split, with_named
from runstate._core.session.session import Space
from runstate._core.values import money
from runstate._core.work.call_tracking import CallTracker
from runstate._core.work.charges import Bill
from runstate.limits.requirements import JobRequirements
from runstate.limits.reservations import Budget, Charge, expiry_fields, reserve
from runstate.queues.jobs.job import Address


async def open_bills(
    space: Space, job: Mapping[str, Any], needs: JobRequirements, address: Address, tracker: CallTracker
) -> list[Bill]:
    """Return a bill for each budget that the job requires, and for the one that this worker declares in `needs`."""

    def run_of(budget: Budget) -> str:
        """Without `use`, the handler works in the worker's run, but the job's own run selects a split budget's key."""
        return str(job["scopeId"]) if is_split(budget) and "run" not in job else address.run.id

    own, held = None if address.requirements_replaced else needs.budget, job["reservations"]
    required = await _budget_requirements(space, job) if held else []
    charges = []
    for each in required:
        if each["name"] != own:
            budget = await get_by_name(space, "budgets", each["name"])
            amount = money.required_reserve(each, budget["scale"])
            charges.append((Charge(space, budget, run_of(budget), held), amount))
    if own is not None:
        admitted = len(charges) < len(required)
        charges.append(await _charge_own(space, own, needs, run_of, held if admitted else []))
    # Every bill must be paid, so none is opened before the last request that can fail.
    return [Bill(each, amount, needs.cost if each.name == needs.budget else None, tracker) for each, amount in charges]


async def _budget_requirements(space: Space, task: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the job's budget requirements, as its producer or its queue declared them."""
    if "requirements" not in task:  # only `admit-many` returns them
        task = (await space.request("GET", f"/tasks/{task['taskId']}")).body
    if "requirements" not in task:
        task = (await space.request("GET", f"/mailboxes/{task['mailboxId']}")).body
    return list((task["requirements"] or {}).get("budgets", []))


async def _charge_own(
    space: Space, name: str, needs: JobRequirements, run_of: Callable[[Budget], str], held: list[str]
) -> tuple[Charge, int]:
    """Return the charge and amount for this worker's budget. `held` is empty if the job has no reservation in it."""
    budget, amount = await get_by_name(space, "budgets", name), money.parse(needs.reserve, "reserve")
    charge = Charge(space, budget, run_of(budget), held)

    async def reserve_own(current: Mapping[str, Any]) -> Charge:
        own = await reserve(space, current, run_of(current), amount, await expiry_fields(space))
        return Charge(space, current, run_of(current), [own["reservationId"]])

    if not held:
        # Admission reserved too little, or nothing, so an exhausted budget would not stop the queue.
        await charge.settle(0)
        charge = await with_named(space, "budgets", name, reserve_own)
    return charge, amount
