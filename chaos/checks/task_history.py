"""Invariants of task requests: one task per key, one holder at a time, and one result.

The load's leases outlast the test, so a task is redelivered only after a nack.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from chaos.checks.single_operations import single_operations
from chaos.harness.load.record import Request


def nacked_before(one: Request) -> bool:
    """Return whether a retried nack found the task redelivered, which means that an earlier attempt succeeded."""
    return one.kind == "task.nack" and one.code == "STALE_CLAIM" and bool(one.faults)


def check_task_results(requests: Iterable[Request]) -> None:
    """Check the task invariants. Raises AssertionError with the conflicting requests."""
    ids: defaultdict[str, set[str]] = defaultdict(set)
    admissions: defaultdict[str, list[Request]] = defaultdict(list)
    ends: dict[str, Request] = {}
    results: defaultdict[str, list[Any]] = defaultdict(list)
    completed: dict[str, Request] = {}
    for one in single_operations(requests):
        if not (one.succeeded or nacked_before(one)):
            continue
        match one.kind:
            case "task.submit":
                assert one.body is not None
                ids[one.body["taskKey"]].add(one.reply["taskId"])
            case "task.admit" if one.status == 200:
                admissions[one.reply["taskId"]].append(one)
            case "task.nack" | "task.complete":
                assert one.body is not None
                ends[one.body["token"]] = one
                if one.kind == "task.complete":
                    results[one.reply["taskId"]].append(one.body["result"]["payload"])
                    completed[one.reply["taskId"]] = one
            case "task.read":
                before = completed.get(one.reply["id"])
                after_completion = before is not None and before.ended_ns < one.began_ns
                assert not after_completion or one.reply["state"] == "SUCCEEDED", ("a result was lost", before, one)
                if one.reply["state"] == "SUCCEEDED":
                    results[one.reply["id"]].append(one.reply["outcome"])
    for key, found in ids.items():
        assert len(found) == 1, ("two tasks with the same key", key, found)
    for deliveries in admissions.values():
        deliveries.sort(key=lambda one: one.reply["attempt"])
        for earlier, later in pairwise(deliveries):
            assert earlier.reply["attempt"] < later.reply["attempt"], ("an attempt counted twice", earlier, later)
            end = ends.get(earlier.reply["token"])
            assert end is not None, ("redelivered without a nack", earlier, later)
            assert end.kind == "task.nack", ("redelivered after completion", earlier, end, later)
            assert later.ended_ns > end.began_ns, ("two holders at once", earlier, end, later)
    for task_id, observed in results.items():
        assert all(result == observed[0] for result in observed), ("two results", task_id, observed)
