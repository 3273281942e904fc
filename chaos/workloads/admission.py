"""Admission workload: each task needs a pool slot, a quota unit, a budget reservation and room under a work limit.

A task must start with all four or not at all, and no limit may be exceeded. Each worker submits a few tasks at startup
and one more for each task that it completes.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator

from chaos.harness.concurrency import Hold, peak_units
from chaos.workloads import budget, pool, quota
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker, format_cents
from runstate import TimeoutError
from runstate.handles.budgets import BudgetReservation
from runstate.handles.mailboxes import MailboxRef

QUEUE, POOL, QUOTA, BUDGET, WORK_LIMIT = "pages", "tabs", "fetches", "crawl", "crawling"
SLOTS, UNITS, WINDOW_SECONDS, OUTSTANDING = 2, 20, 4, 3
LIMIT_MINOR, RESERVED_MINOR = 1_000_000, 40
LEASE_SECONDS, TASKS, WAIT_MS = 4, 2, 8_000


async def prepare(worker: Worker) -> None:
    client = worker.client
    await client.pools.ensure(POOL, capacity=SLOTS)
    await client.quotas.ensure(QUOTA, units_per_window=UNITS, window_seconds=WINDOW_SECONDS, mode="SLIDING")
    worker.crawl = await client.budgets.ensure(BUDGET, currency="USD", scale=2, limit=format_cents(LIMIT_MINOR))
    await client.work_limits.ensure(WORK_LIMIT, scope_id=worker.run.id, max_outstanding=OUTSTANDING)
    await client.mailboxes.ensure(
        QUEUE,
        max_attempts=100,
        requirements={
            "pools": [{"name": POOL, "units": 1}],
            "quotas": [{"name": QUOTA, "units": 1}],
            "budgets": [{"name": BUDGET, "reserveMinor": str(RESERVED_MINOR)}],
        },
    )
    for _ in range(TASKS):
        await _submit(worker, worker.run.mailbox(QUEUE))


async def _submit(worker: Worker, pages: MailboxRef) -> None:
    await pages.submit({}, key=worker.unique(), work_limit=WORK_LIMIT)


async def work(worker: Worker) -> None:
    pages, asked_ns = worker.run.mailbox(QUEUE), time.monotonic_ns()
    given = await pages.admit(lease_seconds=LEASE_SECONDS, wait_ms=WAIT_MS)
    if given is None:
        raise TimeoutError(f"no task was admitted within {WAIT_MS} ms")
    delivery, hold = given.delivery, worker.unique()
    came_with = {name: len(ids) for name, ids in delivery.resources.items()}  # type: ignore[arg-type]
    worker.record("admission.took", hold=hold, task=given.task.id, asked_ns=asked_ns, units=1, came_with=came_with)
    await asyncio.sleep(worker.rng.uniform(0.3, 1.0))
    if not delivery.is_lost:
        worker.record("admission.gave", hold=hold, task=given.task.id)
    if worker.rng.random() < 0.2:
        await delivery.retry()
    else:
        await delivery.complete()
        await _submit(worker, pages)
    for id_ in delivery.resources["reservations"]:
        amounts = {"reservedMinor": str(RESERVED_MINOR), "reserved": format_cents(RESERVED_MINOR)}
        answer = {"reservationId": id_, "state": "ACTIVE", **amounts}
        await budget.spend(worker, BUDGET, LIMIT_MINOR, BudgetReservation(worker.run._space, worker.crawl, answer))


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each task had all its resources and that no limit was exceeded. `budget.check` covers spending."""
    took, gave = evidence.of("admission.took"), evidence.of("admission.gave")
    for fact in took:
        if set(fact["came_with"].values()) != {1}:
            yield f"{fact['task']} was delivered to {fact.worker} with {fact['came_with']}, but needs one of each"
    if (had := pool.peak_held(took, gave, LEASE_SECONDS)) > SLOTS:
        yield f"{had} tasks held a slot at once, but the pool's capacity is {SLOTS}"
    yield from quota.check_window(took, UNITS, WINDOW_SECONDS)
    # A task definitely counts against the work limit from its first observation to its last.
    seen: defaultdict[str, list[int]] = defaultdict(list)
    for fact in (*took, *gave):
        seen[fact["task"]].append(fact.at_ns)
    if (had := peak_units(Hold(min(times), max(times), 1) for times in seen.values())) > OUTSTANDING:
        yield f"{had} tasks were outstanding at once, but the work limit is {OUTSTANDING}"
