"""Late message workload: a durable job's only message arrives between its worker's poll and its postponement.

The handler sends that message itself, because no other process could hit so short a window. The wait has no timeout,
so a job that the message does not wake stays asleep.
"""

import asyncio
import itertools
import time
from collections.abc import Iterator
from typing import Any

import runstate
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.wakes import steps_of
from chaos.workloads.worker import EXPECTED_ERRORS, Worker
from runstate._core.runtime.loop import run_async
from runstate.durable.state.routines import ROUTINE

NAME = "late-messages"
TOPIC = "approval"
MOMENTS = BEFORE_START, AFTER_START = "before", "after"  # the wait's start is appended
POLL_SECONDS = 0.05
OPEN_SECONDS = 2.0  # how long a step waits for the start, which a worker that is shutting down never appends

_moments = itertools.cycle(MOMENTS)  # in turn, so that a slow run has both


class _Delivery:
    """One run of the handler."""

    def __init__(self, worker: Worker, moment: str) -> None:
        routine = ROUTINE.get()
        assert routine is not None
        self._worker, self._moment, self._name = worker, moment, worker.unique()
        self._store, self._task = routine.execution.store, routine.execution.job.delivery.message["taskId"]

    async def run(self) -> None:
        if self._moment == BEFORE_START:
            self._send_after_poll()
            await runstate.areceive(TOPIC)
        else:
            await asyncio.gather(runstate.step(self._send_after_start, name="send")(), runstate.areceive(TOPIC))
        self._worker.record("late.received", task=self._task, delivery=self._name)

    def _send_after_poll(self) -> None:
        """Patch this delivery's store, because the SDK runs no user code between a poll and the wait's start."""
        poll = self._store.poll

        async def poll_and_send(*arguments: Any) -> Any:
            polled = await poll(*arguments)
            await self._send()
            return polled

        self._store.poll = poll_and_send  # type: ignore[method-assign,assignment]

    async def _send_after_start(self) -> None:
        """Run as a sibling of the wait. The worker postpones the job only after its running steps have ended."""
        until = time.monotonic() + OPEN_SECONDS
        try:
            while not await self._is_waiting():
                if time.monotonic() >= until:
                    raise runstate.RetryLater(0)
                await asyncio.sleep(POLL_SECONDS)
            await run_async(self._send())
        except EXPECTED_ERRORS:
            raise runstate.RetryLater(0) from None  # any other error would be recorded

    async def _is_waiting(self) -> bool:
        page = (await run_async(self._worker.space.request("GET", f"/tasks/{self._task}/steps"))).body
        return any(row["kind"] == "wait" for row in page["records"])

    async def _send(self) -> None:
        """Send the message, unless an earlier delivery has. Like a poll, this runs on the SDK's private loop."""
        message = {"topic": TOPIC, "data": True, "key": "only"}
        sent = (await self._worker.space.request("POST", f"/tasks/{self._task}/send", message)).body
        if not sent["duplicate"]:
            self._worker.record("late.sent", task=self._task, delivery=self._name, moment=self._moment)


def declare_queues(worker: Worker) -> None:
    async def do(job: str) -> None:
        await _Delivery(worker, job.partition("-")[0]).run()

    worker.queues[NAME] = worker.verbs.queue(
        NAME, do, durable=True, lease="3s", attempts=100, concurrency=3, backoff=BACKOFF
    )


async def work(worker: Worker) -> None:
    job = await worker.queues[NAME].asend(f"{next(_moments)}-{worker.unique()}")
    await job.aresult(timeout="20s")


# ---------------------------------------------------------------------- checker


def check(evidence: Evidence) -> Iterator[str]:
    """Check that each job whose message was acknowledged has succeeded."""
    steps = steps_of(evidence, "late.sent")
    for fact in evidence.of("late.sent"):
        if "succeeded" not in (found := steps[fact["task"]]):
            yield f"{fact['task']} stayed asleep after a message {fact['moment']} its wait's start:{found}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that, at each moment, a delivery missed the message that it had sent, and postponed its job."""
    steps = steps_of(evidence, "late.sent")
    receivers = {fact["delivery"] for fact in evidence.of("late.received")}
    hit = {
        fact["moment"]
        for fact in evidence.of("late.sent")
        if fact["delivery"] not in receivers and any(word in steps[fact["task"]] for word in ("postponed", "slept"))
    }
    for moment in MOMENTS:
        if moment not in hit:
            yield f"no message arrived between a poll and a postponement, {moment} the wait's start"
