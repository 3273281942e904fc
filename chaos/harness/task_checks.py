"""What a record of requests about tasks must satisfy: one task a key, one hand at a time, one result.

Leases in the load outlast the test, so nothing lapses, and a task comes to its next hand only through one who gave it
back.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from chaos.harness.load.record import Request


def returned_before(one: Request) -> bool:
    """A hand-back that had to be repeated and found the task in its next hand: the first try counted."""
    return one.kind == "task.nack" and one.code == "STALE_CLAIM" and bool(one.faults)


def tasks_have_one_result(requests: Iterable[Request]) -> None:
    """Raises AssertionError with the requests that do not fit together."""
    ids: defaultdict[str, set[str]] = defaultdict(set)
    hands: defaultdict[str, list[Request]] = defaultdict(list)
    ends: dict[str, Request] = {}
    results: defaultdict[str, list[Any]] = defaultdict(list)
    completed: dict[str, Request] = {}
    for one in requests:
        if not (one.succeeded or returned_before(one)):
            continue
        match one.kind:
            case "task.submit":
                assert one.body is not None
                ids[one.body["taskKey"]].add(one.reply["taskId"])
            case "task.admit" if one.status == 200:
                hands[one.reply["taskId"]].append(one)
            case "task.nack" | "task.complete":
                assert one.body is not None
                ends[one.body["token"]] = one
                if one.kind == "task.complete":
                    results[one.reply["taskId"]].append(one.body["result"]["payload"])
                    completed[one.reply["taskId"]] = one
            case "task.read":
                before = completed.get(one.reply["id"])
                behind = before is not None and before.ended_ns < one.began_ns
                assert not behind or one.reply["state"] == "SUCCEEDED", ("a result was forgotten", before, one)
                if one.reply["state"] == "SUCCEEDED":
                    results[one.reply["id"]].append(one.reply["outcome"])
    for key, found in ids.items():
        assert len(found) == 1, ("two tasks of one key", key, found)
    for deliveries in hands.values():
        deliveries.sort(key=lambda one: one.reply["attempt"])
        for earlier, later in pairwise(deliveries):
            assert earlier.reply["attempt"] < later.reply["attempt"], ("an attempt counted twice", earlier, later)
            end = ends.get(earlier.reply["token"])
            assert end is not None, ("taken from a living worker", earlier, later)
            assert end.kind == "task.nack", ("worked on after its result", earlier, end, later)
            assert later.ended_ns > end.began_ns, ("one task in two hands", earlier, end, later)
    for task_id, told in results.items():
        assert all(result == told[0] for result in told), ("two results", task_id, told)
