"""In a durable job, `gather` is a step, so a replay sends no job again.

Its outcome has the results. If they do not fit in the history, it has a reference to their group instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from runstate._core.identity.keys import hash_args
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.work.job_context import until_attempt_ends
from runstate.durable.engine import stored_values
from runstate.durable.engine.calls import DurableCall
from runstate.durable.history import exceptions
from runstate.durable.other_jobs import job_waits
from runstate.durable.state.routines import ROUTINE, JobWait, Routine
from runstate.durable.step import Step, run_step
from runstate.errors import NonRetryableError, NotFoundError, TaskFailedError
from runstate.queues.gather.gather import GatherCall
from runstate.queues.gather.gather_group import PAGE_SIZE
from runstate.queues.jobs.job import Job, JobCodecs, Task, job_result
from runstate.runs.implicit_steps import Placement, place
from runstate.runs.run import Run


@dataclass
class GatherStep:
    """One `gather` call of a durable job.

    Attributes:
        current: The caller's current run.
        tasks: The request fields of each input.
        seconds: The timeout.
        has_callbacks: Whether the call runs `accept` or `progress`.
        prepare: Returns the call, given its run, the default name of its group and its wait.
        job: Returns the handle for a job ID.
    """

    current: Run
    queue: str
    inputs: Sequence[Any]
    tasks: Sequence[Mapping[str, Any]]
    codecs: JobCodecs
    seconds: float
    has_callbacks: bool
    prepare: Callable[[Run, str, JobWait | None], GatherCall]
    job: Callable[[str], Job[Any]]

    @property
    def space(self) -> Space:
        return self.current.space

    async def run(self, routine: Routine, identity: Sequence[Any]) -> list[Any]:
        """Return the recorded results, after collecting them if there are none."""
        digest = hash_args(["gather", identity])
        placement = place(routine, self.current, digest)
        step = Step(
            f"gather:{self.queue}",
            digest,
            lambda name: placement.send(partial(self._collect, name), blocking=False),
            lambda collected: list(map(self._encode, collected[1])),
            after_import=self._after_import,
            refer=lambda collected: self._refer(*collected),
        )
        recorded = await run_step(routine, step, blocking=False)
        if isinstance(recorded, list):
            return [self._decode(*each) for each in enumerate(recorded)]
        call = DurableCall(routine, blocking=False)
        return await call.guard(self._resolve(call, placement, recorded))

    async def _collect(self, name: str, run: Run) -> tuple[GatherCall, list[Any]]:
        routine = ROUTINE.get()
        assert routine is not None
        call = DurableCall(routine, blocking=False)
        for task in self.tasks:
            await stored_values.write_prepared(task["input"])
        async with job_waits.open_wait(
            call, self.space, "gather", self.seconds, can_yield=not self.has_callbacks, has_callbacks=self.has_callbacks
        ) as wait:
            gather = self.prepare(run, name, wait)
            return gather, await gather.results_within(self.tasks, self.seconds)

    def _encode(self, item: Any) -> dict[str, Any]:
        is_error = isinstance(item, TaskFailedError)
        return {"error": exceptions.describe(item)} if is_error else {"result": self.codecs.result.encode(item)}

    def _decode(self, index: int, item: Mapping[str, Any]) -> Any:
        if "result" in item:
            return self.codecs.result.decode(item["result"])
        error: Any = exceptions.rebuild(item["error"])
        error.job = error.job_id and self.job(error.job_id)
        error.input = self.inputs[index]  # such a list has every input
        return error

    async def _after_import(self, recorded: Any) -> Any:
        """Drop the IDs, which an import has changed."""
        items = recorded if isinstance(recorded, list) else recorded["items"]
        for item in (each for each in items if "error" in each):
            if "properties" in item["error"]:  # as the TypeScript SDK describes an error
                item["error"]["properties"].pop("jobId", None)
            else:
                item["error"]["attributes"]["job_id"] = None
        return recorded if isinstance(recorded, list) else {**recorded, "groupId": None}

    # ------------------------------------------------------------------ by reference

    def _refer(self, gather: GatherCall, results: list[Any]) -> dict[str, Any]:
        items = [
            self._encode(item) if isinstance(item, TaskFailedError) else {"input": index}
            for index, item in zip(gather.tally.positions, results, strict=True)
        ]
        return {"name": gather.group.name, "groupId": gather.group.id, "items": items}

    async def _resolve(self, call: DurableCall, placement: Placement, reference: Mapping[str, Any]) -> list[Any]:
        if (group_id := reference["groupId"]) is None:
            run = await call.run(placement.find())
            group_id = await self.prepare(run, reference["name"], None).rejoin(self.tasks)
        call.execution.end.keep_group(group_id)
        keys = {self.tasks[item["input"]]["taskKey"] for item in reference["items"] if "input" in item}
        jobs = await call.request(self._read_results(group_id, keys))
        results = []
        for index, item in enumerate(reference["items"]):
            if "input" in item:
                results.append(await job_result(self.space, self.codecs, jobs[self.tasks[item["input"]]["taskKey"]]))
            else:
                results.append(self._decode(index, item))
        return results

    async def _read_results(self, group_id: str, keys: set[str]) -> dict[str, Task]:
        """Return the generation that has succeeded of each member with one of the keys."""
        jobs = {}
        with suppress(NotFoundError), until_attempt_ends():
            query = {"scopeId": (await self._read(f"/task-groups/{group_id}"))["scopeId"], "limit": PAGE_SIZE}
            while query.get("cursor", "") is not None:
                page = await self._read("/tasks", query)
                query["cursor"] = page["nextCursor"]
                for job in (each for each in page["tasks"] if each["taskKey"] in keys):
                    while "retriedAs" in job:
                        job = await self._read(f"/tasks/{job['retriedAs']}")
                    if job["state"] == "SUCCEEDED":
                        jobs[job["taskKey"]] = job
        if len(jobs) < len(keys):
            raise NonRetryableError(
                f"failed to replay the gather of queue {self.queue!r}: its results were too large for the job's "
                "history, and have been purged since. To run its jobs again, retry this job with --from-step."
            )
        return jobs

    async def _read(self, path: str, query: Mapping[str, Any] | None = None) -> dict[str, Any]:
        return (await retry_transient(partial(self.space.request, "GET", path, query=query))).body
