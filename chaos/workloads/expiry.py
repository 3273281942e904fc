"""Expiry workload: all workers use a few `once` keys and task keys whose results have a TTL.

Each key goes through many generations. An expired record is kept for minutes, which is longer than a run. So one key
has its own child run, in which workers purge the results, and its generations follow the deletion of its record.
`checks/generations.py` checks the fencing numbers of the `once` keys, as it does for all others.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import pairwise
from typing import Any

from chaos.workloads.evidence import Evidence
from chaos.workloads.worker import Worker

NAME = "quotes"
PURGED_KEY = "quote:purged"
TTLS_MS = {"quote:now": 0, "quote:short": 700, "quote:long": 2_500, PURGED_KEY: 3_600_000}
LEASE_SECONDS = 5
ENDS = ("once.completed", "once.exhausted", "task.succeeded", "task.failed")


async def prepare(worker: Worker) -> None:
    worker.quotes_id = (await worker.client.mailboxes.ensure(NAME))["id"]


async def _choose_key(worker: Worker) -> tuple[str, str]:
    """Return a key and the ID of its run, whose results this may purge first."""
    key = worker.rng.choice(list(TTLS_MS))
    if key != PURGED_KEY:
        return key, worker.run.id
    run = await worker.post("/scopes", {"parentId": worker.run.id, "key": NAME})
    if worker.rng.random() < 0.5:
        await worker.post("/purges", {"scopeId": run["id"], "resultsOlderThanSeconds": 0})
    return key, run["id"]


def _holder(worker: Worker) -> dict[str, Any]:
    return {"holder": worker.name, "holderSession": worker.name, "leaseSeconds": LEASE_SECONDS}


async def work_once(worker: Worker) -> None:
    """Get a key's result or compute it. A new holder first sends its token of an earlier generation."""
    key, run_id = await _choose_key(worker)
    target = {"scopeId": run_id, "key": key}
    got = await worker.post("/once/acquire", {**target, **_holder(worker), "ttlMs": TTLS_MS[key]})
    if got["state"] == "DONE":
        worker.record("expiry.result", key=key, **got["result"])
    if got["state"] != "ACQUIRED":
        return
    if (earlier := worker.expired_tokens.get(("once", key))) is not None:
        await worker.post_stale("expiry.stale", "/once/complete", {**target, "token": earlier})
    result = {"generation": got["generation"], "did": worker.unique()}
    worker.record("expiry.did", key=key, **result)
    await asyncio.sleep(0.02)
    await worker.post("/once/complete", {**target, "token": got["token"], "result": result})
    worker.record("expiry.result", key=key, **result)
    worker.expired_tokens["once", key] = got["token"]


async def work_tasks(worker: Worker) -> None:
    """Submit a key twice, and repeat the first submission after each, as if its response had been lost."""
    key, run_id = await _choose_key(worker)
    task = {"scopeId": run_id, "mailboxId": worker.quotes_id, "taskKey": key, "ttlMs": TTLS_MS[key]}
    first, second = ({**task, "submissionId": name, "input": name} for name in (worker.unique(), worker.unique()))
    for submission in (first, second):
        await worker.post("/tasks", submission)
        await _run_task(worker)
        again = await worker.post("/tasks", first)
        worker.record("expiry.resubmitted", key=key, state=again["state"])


async def _run_task(worker: Worker) -> None:
    wanted = {"scopeId": worker.run.id, "mailboxId": worker.quotes_id, "includeDescendants": True, **_holder(worker)}
    if not (got := await worker.post("/tasks/admit", wanted)):
        return
    key, path, token = got["taskKey"], f"/messages/{got['messageId']}", got["token"]
    renewed = await worker.post(f"{path}/renew", {"token": token})
    facts = {"task": got["taskId"], "attempt": got["attempt"], "generation": renewed["generation"]}
    worker.record("expiry.ran", key=key, submission=got["payload"], **facts)
    if (earlier := worker.expired_tokens.get(("task", key))) is not None:
        await worker.post_stale("expiry.stale", f"{path}/complete", {"token": earlier})
    await worker.post(f"{path}/complete", {"token": token})
    worker.expired_tokens["task", key] = token


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check the results, the TTLs, the submissions and the fencing of all generations."""
    yield from _check_results(evidence)
    yield from _check_ttls(evidence)
    yield from _check_tasks(evidence)
    for fact in evidence.of("expiry.stale"):
        if fact["accepted"]:
            yield f"{fact['request']} accepted the token of an expired generation from {fact.worker}"


def _check_results(evidence: Evidence) -> Iterator[str]:
    """Check that each generation of a `once` key was executed once, and that callers got the result of that."""
    executions: dict[tuple[str, int], str] = {}
    for fact in evidence.of("expiry.did"):
        if (first := executions.setdefault((fact["key"], fact["generation"]), fact["did"])) != fact["did"]:
            yield f"generation {fact['generation']} of {fact['key']} was executed as both {first} and {fact['did']}"
    for fact in evidence.of("expiry.result"):
        if executions.get((fact["key"], fact["generation"])) != fact["did"]:
            yield f"generation {fact['generation']} of {fact['key']} has a second result, {fact['did']}"


def _check_ttls(evidence: Evidence) -> Iterator[str]:
    """Check that a generation has one outcome, and that the next starts only after its TTL, on the cluster's clock."""
    ended: dict[tuple[str, str], datetime | None] = {}  # None while the key has a generation without an outcome
    for event in evidence.events:
        kind, payload = event["type"], event["payload"]
        key = payload.get("taskKey", payload.get("key"))
        if key not in TTLS_MS or kind not in (*ENDS, "once.acquired", "task.submitted"):
            continue
        subject, at = (kind.partition(".")[0], key), datetime.fromisoformat(event["createdAt"])
        last = ended.get(subject)
        if kind in ENDS and last is not None:
            yield f"{key} has two outcomes in one generation, the second at {event['createdAt']}"
        elif kind == "task.submitted" and subject in ended and last is None:
            yield f"{key} got a second task at {event['createdAt']}, before the first had ended"
        elif last is not None and key != PURGED_KEY and at - last < timedelta(milliseconds=TTLS_MS[key]):
            yield f"{key} ran again after {(at - last).total_seconds()} s, before its TTL had passed ({kind})"
        ended[subject] = at if kind in ENDS else None


def _check_tasks(evidence: Evidence) -> Iterator[str]:
    """Check that a submission creates at most one task, and that fencing numbers rise from task to task."""
    tasks: dict[str, str] = {}
    numbers: defaultdict[str, list[int]] = defaultdict(list)
    for fact in sorted(evidence.of("expiry.ran"), key=lambda fact: (fact["task"], fact["attempt"])):  # in log order
        numbers[fact["key"]].append(fact["generation"])
        first = tasks.setdefault(fact["submission"], fact["task"])
        if first != fact["task"] and fact["key"] != PURGED_KEY:  # a purge also deletes the submission ID
            yield f"the submission {fact['submission']} ran as both {first} and {fact['task']}"
    for key, found in numbers.items():
        for earlier, later in pairwise(found):
            if later <= earlier:
                yield f"a task of {key} was delivered with fencing number {later} after {earlier}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that the run did what the other checks are about. Otherwise they pass without evidence."""

    def repeated(kind: str, field: str, *keys: str) -> bool:
        return any(len({fact[field] for fact in evidence.of(kind) if fact["key"] == key}) > 1 for key in keys)

    timed = [key for key, ttl_ms in TTLS_MS.items() if ttl_ms and key != PURGED_KEY]
    happened = {
        "computed an expired result again": repeated("expiry.result", "did", *timed),
        "computed a purged result again": repeated("expiry.result", "did", PURGED_KEY),
        "ran an expired task again": repeated("expiry.ran", "task", *timed),
        "ran a purged task again": repeated("expiry.ran", "task", PURGED_KEY),
        "sent the token of an expired generation": bool(evidence.of("expiry.stale")),
        "repeated the submission of an expired task": any(
            not TTLS_MS[fact["key"]] and fact["state"] == "SUCCEEDED" for fact in evidence.of("expiry.resubmitted")
        ),
    }
    yield from (f"no worker {what}" for what, found in happened.items() if not found)
