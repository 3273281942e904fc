"""Measure the cost of retaining finished tasks: memory, node startup time and delays caused by snapshots."""

import asyncio
import gc
from collections.abc import Callable
from itertools import count

import psutil
import uvloop

from ops.bench import images
from ops.bench.figures import Figure, Given
from ops.bench.replica import AT_ONCE, Replica
from runstate_statemachine.idempotency.state import RETENTION_MS

TASKS = 100_000
RECORDS = 1_000_000
_TEXT = {"text": "x" * 89}  # 100 characters of JSON
_BETWEEN = 5_000  # tasks between purges of the idempotency records
_IMAGED, _CHANGED, _IMAGES = 200_000, 20_000, 5


def figures(_: Given) -> list[Figure]:
    """Measure memory per task, node startup time and the longest event loop delay during a snapshot."""
    each = memory(TASKS)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        written = runner.run(images.writes(_IMAGED, _CHANGED, _IMAGES))
    starts = images.starts(RECORDS)
    held_ms = 1000 * max(write.loop_held_s for write in written)
    return [
        Figure("a finished task, with 100 characters of input and of result: memory", "B", each, 1.2 * 1024, True),
        Figure(f"a node restarts with {RECORDS:,} results: ready after", "s", starts.restarted_s, 20.0, True),
        Figure("an empty node gets them: ready after", "s", starts.empty_s, at_most=True),
        Figure(f"an image of {_CHANGED:,} changes is written: longest delay of a request", "ms", held_ms, 20.0, True),
    ]


def memory(tasks: int) -> float:
    """Return this process's growth in bytes per task. Idempotency records are purged periodically, as on a node."""
    finish = worker(Replica(eventCount=1_000))
    finish(_BETWEEN)
    before = psutil.Process().memory_info().rss
    for _ in range(tasks // _BETWEEN):
        finish(_BETWEEN)
    return (psutil.Process().memory_info().rss - before) / tasks


def worker(replica: Replica) -> Callable[[int], None]:
    """Return a function that submits, admits and completes tasks, then lets their idempotency records expire."""
    run = {"scopeId": replica.one("scopes.create", name="bench")["id"]}
    queue = {**run, "mailboxId": replica.one("mailboxes.declare", name="bench")["id"]}
    who = {"holder": "worker-1", "holderSession": "worker-1-1", "leaseSeconds": 60}
    numbers = count()

    def finish(tasks: int) -> None:
        for start in range(0, tasks, AT_ONCE):
            keys = [f"task-{next(numbers):09d}" for _ in range(min(AT_ONCE, tasks - start))]
            replica.apply("tasks.submit", [{**queue, "taskKey": key, "input": _TEXT} for key in keys])
            taken = replica.apply("tasks.admit", [{**queue, **who} for _ in keys])
            results = [
                {"messageId": one["messageId"], "token": one["token"], "result": {"payload": _TEXT}} for one in taken
            ]
            replica.apply("messages.complete", results)
            replica.machine.freeze()
        replica.pass_time(RETENTION_MS)
        gc.collect()

    return finish
