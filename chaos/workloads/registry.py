"""The registry of workloads and their checkers, and the checks that apply to all workloads."""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial

from chaos.workloads import (
    admission,
    budget,
    cancel,
    caps,
    children,
    claims,
    durable,
    expiry,
    gather,
    groups,
    holds,
    hooks,
    late_messages,
    limit_keys,
    node_worker,
    once,
    parents,
    partitions,
    pool,
    questions,
    queue,
    quota,
    schedules,
    stacks,
    streams,
    timers,
    wakes,
    watch,
)
from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

ROUNDS: dict[str, Callable[[Worker], Awaitable[None]]] = {
    "claims": claims.work,
    "once": once.work,
    "forget": once.work_and_forget,
    "queue": queue.work,
    "retry": queue.work_and_retry,
    "once-ttl": expiry.work_once,
    "task-ttl": expiry.work_tasks,
    "children": children.work,
    "gather": gather.work,
    "cancel": cancel.work,
    "pool": pool.work,
    "quota": quota.work,
    "budget": budget.work,
    "admission": admission.work,
    "holds": holds.work,
    "caps": caps.work,
    "keys": limit_keys.work,
    "stacks": stacks.work,
    "groups": groups.work,
    "timers": timers.work,
    "ledgers": partial(partitions.work, cap=1),
    "tenants": partial(partitions.work, cap=2),
    "schedules": schedules.work,
    "wakes": wakes.work,
    "durable": durable.work,
    "late-messages": late_messages.work,
    "parents": parents.work,
    "questions": questions.work,
    "streams": streams.work,
    "hooks": hooks.work,
}
RECOVERY_SECONDS = 15.0  # how long the clients continue after the last fault
ROUND_SECONDS = 10.0  # the maximum duration of a round during recovery, on an idle machine
ROUND_FACTORS = {"streams": 2}  # its round has four deliveries in a row, each with a model call

# For each workload: its invariant as the report prints it, and its checker.
INVARIANTS: dict[str, tuple[str, Callable[[Evidence], Iterator[str]]]] = {
    "claims": ("a fenced resource never accepts two owners of a key at once", claims.check),
    "once": ("all callers of a once key receive the same result, until it is forgotten", once.check),
    "queue": ("a job has one result, however many workers die", queue.check),
    "expiry": ("a key runs again only after its TTL, as a new generation that fences the old", expiry.check),
    "children": ("all workers get the same child run for a key", children.check),
    "gather": ("a gather returns the result of each input, in order", gather.check),
    "cancel": ("cancelled work is never delivered", cancel.check),
    "pool": ("workers never hold more slots than the pool's capacity", pool.check),
    "quota": ("no window contains more units than the quota", quota.check),
    "budget": ("spending stays within the limit and adds up to the cent", budget.check),
    "admission": ("a task starts with all of its resources or none, and no limit is exceeded", admission.check),
    "holds": ("a call is charged its cost, or its reservation if its worker died, within all limits", holds.check),
    "caps": ("each run and customer is charged exactly its calls, within its cap", caps.check),
    "keys": ("no key exceeds its slots or its quota", limit_keys.check),
    "stacks": ("stacked decorators keep their guarantees, and leave nothing held", stacks.check),
    "groups": ("a group is finalized once, and none of its tasks starts afterwards", groups.check),
    "timers": ("a timer fires once and not early", timers.check),
    "watch": ("no event is missed, duplicated or reordered", watch.check),
    "partitions": ("each partition keeps its order and its cap", partitions.check),
    "schedules": ("each scheduled time submits one job, or has a reason to be skipped", schedules.check),
    "wakes": ("no wake is lost, even during a running handler", wakes.check),
    "durable": ("a replaced worker cannot append to a job's history", durable.check_fencing),
    "durable-messages": ("a durable job receives each message once, in its topic's order", durable.check_messages),
    "durable-steps": ("a step never runs again after its outcome is recorded", durable.check_steps),
    "late-messages": ("a message between a poll and the postponement wakes a durable job", late_messages.check),
    "parents": ("the end of its children wakes a paused job", parents.check),
    "questions": ("a job gets an answer if and only if the cluster has accepted it", questions.check),
    "streams": ("a reader has each finished model call's text once, and none of a repeated call", streams.check),
    "hooks": ("each ending without success gets one failure hook", hooks.check),
}
# What a workload must have exercised. Otherwise its checker would pass without evidence.
COVERAGE: dict[str, tuple[str, Callable[[Evidence], Iterator[str]]]] = {
    "expiry": ("workers reuse expired and purged keys in every way", expiry.check_coverage),
    "partitions": ("jobs wait for their partitions in every way", partitions.check_coverage),
    "schedules": ("schedules skip times, are updated and outlive the faults", schedules.check_coverage),
    "wakes": ("workers wake both delayed and running jobs", wakes.check_coverage),
    "parents": ("children end during and just before a pause", parents.check_coverage),
    "questions": ("answers race with each other, a deadline and a timeout", questions.check_coverage),
    "streams": ("readers resume, and discard cut and replaced responses", streams.check_coverage),
    "hooks": ("jobs with a failure hook end in every way", hooks.check_coverage),
    "durable": (
        "durable jobs are replaced and replayed, and try stale tokens",
        partial(node_worker.check_each_sdk, durable.check_coverage),
    ),
    "late-messages": (
        "messages arrive between a poll and the postponement",
        partial(node_worker.check_each_sdk, late_messages.check_coverage),
    ),
}


def check_expected_errors(evidence: Evidence) -> Iterator[str]:
    """Yield a violation for each error that the faults do not explain."""
    for fact in evidence.of("round.surprise"):
        yield f"{fact.worker} received an unexpected error in {fact['kind']}: {fact['error']}"


def check_liveness(evidence: Evidence) -> Iterator[str]:
    """Check that each workload succeeds after the last fault, and that no round stalls."""
    after = [fact for fact in evidence.of("round.ended") if fact["began_ns"] >= evidence.healed_ns]
    # Budget rounds never wait for other workers, so their latency measures how loaded the machine is.
    spent = sorted(fact.at_ns - fact["began_ns"] for fact in after if fact["kind"] == "budget")
    longest_s = ROUND_SECONDS + 4 * (spent[len(spent) // 2] / 1e9 if spent else 0.0)
    if not any(fact.at_ns >= evidence.healed_ns for fact in evidence.of("watch.saw")):
        yield "watch: no worker received an event after the last fault"
    kinds = (*ROUNDS, *(node_worker.ROUNDS if evidence.with_node else ()))
    for kind in kinds:
        mine = [fact for fact in after if fact["kind"] == kind]
        if not any(not fact["trouble"] for fact in mine):
            yield f"{kind}: no round succeeded after the last fault"
        slow = [fact for fact in mine if fact.at_ns - fact["began_ns"] > ROUND_FACTORS.get(kind, 1) * longest_s * 1e9]
        if slow:
            worst = max((fact.at_ns - fact["began_ns"]) / 1e9 for fact in slow)
            yield f"{kind}: {len(slow)} rounds took up to {worst:.1f} s after the last fault"
