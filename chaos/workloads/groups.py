"""Task group workload: a group is finalized once, after two of its three results are accepted.

None of its tasks may start afterwards. A worker that creates a group works on the tasks of all groups until its own is
finalized.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Iterator

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker
from runstate import ConflictError

NAME, MEMBERS, ENOUGH = "angles", 3, 2
LEASE_SECONDS, WAIT_MS = 4, 500


async def prepare(worker: Worker) -> None:
    await worker.client.mailboxes.ensure(NAME, max_attempts=100)


async def work(worker: Worker) -> None:
    group = await worker.run.groups.create(
        mailbox=NAME, condition="N_ACCEPTED", threshold=ENOUGH, expected_members=MEMBERS
    )

    async def add_member() -> None:
        try:
            member = await group.submit({"group": group.id}, key=worker.unique())
        except ConflictError:  # a fault can delay the request until other workers have finished enough tasks
            if (await group.status())["state"] != "FINALIZED":
                raise
        else:
            worker.record("groups.member", group=group.id, task=member.id)

    await asyncio.gather(*(add_member() for _ in range(MEMBERS)))
    for _ in range(ENOUGH):
        await _work_on_next_task(worker)
    while (await group.status())["state"] != "FINALIZED":
        await _work_on_next_task(worker)
    for _ in range(2):  # the outcome must not change
        decided = await group.wait()
        worker.record("groups.decided", group=group.id, outcome=decided["outcome"])


async def _work_on_next_task(worker: Worker) -> None:
    """Complete the next task of any group, and accept its result."""
    asked_ns = time.monotonic_ns()
    given = await worker.run.mailbox(NAME).admit(lease_seconds=LEASE_SECONDS, wait_ms=WAIT_MS, include_descendants=True)
    if given is None:
        return
    worker.record("groups.given", task=given.task.id, asked_ns=asked_ns)
    await given.delivery.complete()
    worker.record("groups.accepting", task=given.task.id)
    try:
        await worker.run.groups.by_id(given.delivery.data["group"]).accept(given.task.id)
    except ConflictError:  # the group was finalized without this task
        worker.record("groups.late", task=given.task.id)


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each group has one outcome with enough accepted results, and delivers no task afterwards."""
    group_of = {fact["task"]: fact["group"] for fact in evidence.of("groups.member")}
    accepted: defaultdict[str, dict[str, int]] = defaultdict(dict)
    for fact in evidence.of("groups.accepting"):
        accepted[group_of.get(fact["task"], "")].setdefault(fact["task"], fact.at_ns)
    ends: dict[str, tuple[str, int]] = {}
    for fact in evidence.of("groups.decided"):
        group, outcome = fact["group"], fact["outcome"]
        first, _ = ends.setdefault(group, (outcome, fact.at_ns))
        if outcome != first:
            yield f"{group} was finalized as both {first} and {outcome}"
        before = sum(at_ns < fact.at_ns for at_ns in accepted[group].values())
        if outcome != "SUCCEEDED" or before < ENOUGH:
            yield f"{group} was finalized as {outcome} with {before} accepted results; expected success with {ENOUGH}"
    for fact in evidence.of("groups.given"):
        _, told_ns = ends.get(group_of.get(fact["task"], ""), ("", fact["asked_ns"]))
        if fact["asked_ns"] > told_ns:
            yield f"{fact['task']} was delivered to {fact.worker}, which polled after the group was finalized"
