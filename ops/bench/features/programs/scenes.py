"""What the cases of the Python programs set up before they are timed."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import runstate
from ops.bench.features.programs.inputs import Record, name, records

CONCURRENCY = 32

type Queue = runstate.Queue[Any, Any]


@contextmanager
def serving(*queues: Queue) -> Iterator[None]:
    stop = threading.Event()
    worker = threading.Thread(target=runstate.serve, kwargs={"queues": queues, "signal": stop})
    worker.start()
    try:
        yield
    finally:
        stop.set()
        worker.join()


def wait_until_paused(job: runstate.Job[Any]) -> None:
    while (state := job.status().state) != "delayed":
        assert state in ("waiting", "running"), job.status()
        time.sleep(0.02)


def failed_jobs(size: int) -> Queue:
    """Return a queue with this many failed jobs."""

    @runstate.queue(name(), concurrency=4 * CONCURRENCY)
    async def fail(item: Record) -> None:
        raise runstate.NonRetryableError(item["title"])

    with serving(fail):
        fail.gather(records(size), return_exceptions=True)
    return fail


def waiting_jobs(size: int) -> Queue:
    """Return a queue with this many jobs, which have each run five steps and now wait for an answer."""

    @runstate.step(name="title")
    async def title(item: Record, number: int) -> str:
        return f"{item['title']} {number}"

    @runstate.agent(name(), concurrency=CONCURRENCY)
    async def review(item: Record) -> None:
        await runstate.aask([await title(item, number) for number in range(5)])

    async def send_all() -> list[runstate.Job[None]]:
        return await asyncio.gather(*map(review.asend, records(size)))

    with serving(review):
        for job in asyncio.run(send_all()):
            wait_until_paused(job)
    return review
