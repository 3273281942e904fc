"""What the cases of the Python programs set up before they are timed."""

import asyncio
import logging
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


async def _send_all(queue: Queue, size: int) -> list[runstate.Job[Any]]:
    return await asyncio.gather(*map(queue.asend, records(size)))


def failed_jobs(size: int) -> Queue:
    """Return a queue with this many failed jobs."""
    started = threading.Semaphore(0)

    @runstate.queue(name(), concurrency=4 * CONCURRENCY)
    async def fail(item: Record) -> None:
        started.release()
        raise runstate.NonRetryableError(item["title"])

    logging.disable(logging.ERROR)  # a traceback for each job would prolong the setup
    with serving(fail):  # its end waits for the running jobs
        for _ in asyncio.run(_send_all(fail, size)):
            started.acquire()
    logging.disable(logging.NOTSET)
    return fail


def waiting_jobs(size: int) -> Queue:
    """Return a queue with this many jobs, which have each run five steps and now wait for an answer."""

    @runstate.step(name="title")
    async def title(item: Record, number: int) -> str:
        return f"{item['title']} {number}"

    @runstate.agent(name(), concurrency=CONCURRENCY)
    async def review(item: Record) -> None:
        await runstate.aask([await title(item, number) for number in range(5)])

    with serving(review):
        for job in asyncio.run(_send_all(review, size)):
            wait_until_paused(job)
    return review
