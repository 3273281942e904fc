"""Durable workload: a job runs a step while it receives numbered messages on two topics, and then runs another.

The SDK stops appending when it notices that its lease is lost, and a fault rarely pauses a worker just before an
append. So each delivery tries the token of its predecessor, which it finds in a file. The first run of the last step
also acts like a frozen worker: it loses its job without the SDK's knowledge, and returns once another delivery has it.
One finished job therefore satisfies the coverage check.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import runstate
from chaos.history import Observation
from chaos.workloads.evidence import Evidence
from chaos.workloads.queue import BACKOFF
from chaos.workloads.worker import EXPECTED_ERRORS, Worker
from runstate._core.runtime.loop import run_async
from runstate.durable.history.rules import FORMAT, HANDLER
from runstate.durable.state.routines import ROUTINE

NAME = "conversations"
TOPICS = PLAIN, KEYED = "plain", "keyed"  # the first keyed message is sent twice
MESSAGES = 2  # on each topic
POLL_SECONDS = 0.05
FROZEN_SECONDS = 2.0  # how long a frozen step waits for its replacement


class _Delivery:
    """One run of the handler. `number` is its lease generation, which only a renewal reveals."""

    def __init__(self, worker: Worker, job: str) -> None:
        routine = ROUTINE.get()  # the public context has neither the token nor the records
        assert routine is not None
        delivery = routine.execution.job.delivery
        self.number, self._token = 0, delivery.lease.body["token"]
        self._worker, self._task = worker, delivery.message["taskId"]
        self._path, self._tokens = f"/messages/{delivery.message['id']}", worker.folder / NAME / job
        self._history = routine.execution.store.history

    def _record(self, kind: str, **told: object) -> None:
        self._worker.record(f"durable.{kind}", task=self._task, delivery=self.number, **told)

    def _known_tokens(self) -> dict[int, str]:
        lines = self._tokens.read_text().split("\n")[:-1]
        return {int(number): token for number, token in map(str.split, lines)}

    async def run(self) -> None:
        self.number = (await self._worker.post(f"{self._path}/renew", {"token": self._token}))["generation"]
        await self._try_stale_token()
        await asyncio.gather(self._call("draft"), *map(self._receive, TOPICS))
        await self._call("publish")
        query = {"bodies": "true", "token": self._token}  # success deletes the outcomes
        page = (await run_async(self._worker.space.request("GET", f"/tasks/{self._task}/steps", query=query))).body
        writers, states = [row["delivery"] for row in page["records"]], [row["state"] for row in page["messages"]]
        self._record("history", writers=writers, messages=states)

    async def _try_stale_token(self) -> None:
        """Append the next record with the previous delivery's token, which is all that is wrong with the request."""
        with self._tokens.open("a") as tokens:
            tokens.write(f"{self.number} {self._token}\n")
        if older := [token for number, token in sorted(self._known_tokens().items()) if number < self.number]:
            last = max((record.number for record in self._history.records_in(HANDLER)), default=0)
            body = {"token": older[-1], "format": FORMAT, "records": [{"number": last + 1, "kind": "note", "body": ""}]}
            await self._worker.post_stale("durable.stale", f"{self._path}/steps", body)

    async def _receive(self, topic: str) -> None:
        for position in range(MESSAGES):
            self._record("received", topic=topic, position=position, data=await runstate.areceive(topic))

    async def _call(self, step: str) -> None:
        self._record("returned", step=step, ran_in=await runstate.step(self._act, name="act")(step))

    async def _act(self, step: str) -> int:
        context = runstate.context()
        assert context is not None
        self._record("ran", step=step, key=context.key)
        if step == "publish":
            with suppress(FileExistsError, *EXPECTED_ERRORS):  # the step's error would be recorded
                self._tokens.with_suffix(".frozen").touch(exist_ok=False)
                await self._freeze()
        return self.number

    async def _freeze(self) -> None:
        await self._worker.post(f"{self._path}/postpone", {"token": self._token, "delayMs": 0})
        until = time.monotonic() + FROZEN_SECONDS
        while max(self._known_tokens()) == self.number and time.monotonic() < until:
            await asyncio.sleep(POLL_SECONDS)


def declare_queues(worker: Worker) -> None:
    async def do(job: str) -> None:
        await _Delivery(worker, job).run()

    (worker.folder / NAME).mkdir(exist_ok=True)
    worker.queues[NAME] = worker.verbs.queue(
        NAME, do, durable=True, lease="3s", attempts=100, concurrency=3, backoff=BACKOFF
    )


async def work(worker: Worker) -> None:
    job = await worker.queues[NAME].asend(worker.unique())

    async def send(topic: str) -> None:
        for number in [0, *range(MESSAGES)] if topic == KEYED else range(MESSAGES):
            await job.asend(topic, number, key=str(number) if topic == KEYED else None)

    await asyncio.gather(*map(send, TOPICS))
    worker.record("durable.sent", task=job.id)
    await job.aresult(timeout="20s")


# ---------------------------------------------------------------------- checker


def check_fencing(evidence: Evidence) -> Iterator[str]:
    """Check that stale tokens are rejected, and that no record of an older delivery follows one of a newer."""
    for fact in evidence.of("durable.stale"):
        if fact["accepted"]:
            yield f"{fact['request']} accepted the token of a replaced delivery"
    for fact in evidence.of("durable.history"):
        if any(earlier > later for earlier, later in itertools.pairwise(fact["writers"])):
            yield f"a replaced delivery appended to {fact['task']}: its records are from {fact['writers']}"


def check_messages(evidence: Evidence) -> Iterator[str]:
    """Check that every delivery receives a topic's messages in order, and that each is stored and received once."""
    for fact in evidence.of("durable.received"):
        if fact["data"] != fact["position"]:
            yield f"{fact['task']} received message {fact['data']} of {fact['topic']} instead of {fact['position']}"
    for fact in evidence.of("durable.history"):
        if fact["messages"] != ["received"] * MESSAGES * len(TOPICS):
            yield f"{fact['task']} did not receive each message once: they are {fact['messages']}"
    finished = {fact["task"] for fact in evidence.of("durable.history")}
    for fact in evidence.of("durable.sent"):
        if fact["task"] not in finished:
            yield f"{fact['task']} never finished, although all its messages were acknowledged"


def _runs(evidence: Evidence) -> dict[tuple[str, str], list[Observation]]:
    """Return the runs of each step, by its task and name."""
    runs = defaultdict(list)
    for fact in evidence.of("durable.ran"):
        runs[fact["task"], fact["step"]].append(fact)
    return runs


def check_steps(evidence: Evidence) -> Iterator[str]:
    """Check that a step keeps its key, and that the run whose outcome was returned is its last."""
    runs = _runs(evidence)
    for (task, step), facts in runs.items():
        if len({fact["key"] for fact in facts}) > 1:
            yield f"step {step} of {task} ran with several keys"
    for fact in evidence.of("durable.returned"):
        task, step, ran_in = fact["task"], fact["step"], fact["ran_in"]
        # Deliveries order the runs, because a paused worker may begin its own after its replacement has finished.
        since = [run["delivery"] for run in runs[task, step] if run["delivery"] >= ran_in]
        if since != [ran_in]:
            yield f"step {step} of {task} was recorded by delivery {ran_in}, but ran in {since}"


def check_coverage(evidence: Evidence) -> Iterator[str]:
    """Check that stale tokens were tried, that a step was interrupted, and that a message and a step were replayed."""
    if not evidence.of("durable.stale"):
        yield "no worker appended with a stale token"
    if not any(len(facts) > 1 for facts in _runs(evidence).values()):
        yield "no step ran again after its delivery was replaced"
    if not any(fact["ran_in"] < fact["delivery"] for fact in evidence.of("durable.returned")):
        yield "no step's outcome was replayed"
    receipts = [(fact["task"], fact["topic"], fact["position"]) for fact in evidence.of("durable.received")]
    if len(set(receipts)) == len(receipts):
        yield "no message was replayed"
