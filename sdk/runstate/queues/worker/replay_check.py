"""The two replay checks: of one job before it succeeds, and of all unfinished jobs before a deploy."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from runstate._core.identity.keys import canonical_json
from runstate._core.runtime import clock
from runstate._core.runtime.loop import run_async
from runstate._core.runtime.reporting import printable, report_once
from runstate._core.runtime.threads import is_async, start_in_thread
from runstate._core.session.session import Space
from runstate._core.values import payloads
from runstate._core.work.context import RunContext, RunInfo, use_context
from runstate._core.work.deliveries import LeasedMessage
from runstate.durable.attempt import run_handler
from runstate.durable.check import Check, Finding
from runstate.durable.engine.calls import run_blocking
from runstate.durable.history.content import shorten
from runstate.durable.state.routines import CheckMode, Execution
from runstate.errors import DivergedError, NotFoundError
from runstate.queues.jobs.job_steps import requiring_content
from runstate.queues.queue import Queue
from runstate.queues.worker.handlers import await_handler, call_and_close, call_handler
from runstate.runs.run import USE, Run, Use, run_info

PROGRESS_SECONDS = 5
CAUSE_CHARACTERS = 1_000
RESULT_CHARACTERS = 200

Fields = Mapping[str, Any]


@dataclass(frozen=True)
class ReplayProblem:
    """A job that did not pass `check_replay`.

    Attributes:
        job_id: The job's ID.
        queue: The name of its queue.
        cause: Why it would not resume, or why it could not be checked.
    """

    job_id: str
    queue: str
    cause: str


@dataclass
class ReplayReport:
    """The result of `check_replay`. It is true if `ok` is.

    Attributes:
        passed: The number of jobs whose whole history the code has repeated.
        diverged: The jobs that would not resume.
        unchecked: The jobs whose replay had to stop early, so that nothing is known about the rest.
        versions: For each queue, the number of these jobs by the version under which they run.
        builds: The number of the jobs that would not resume, by the build that recorded their newest call. That is `""`
            for a worker without one.
    """

    passed: int = 0
    diverged: list[ReplayProblem] = field(default_factory=list)
    unchecked: list[ReplayProblem] = field(default_factory=list)
    versions: dict[str, dict[int, int]] = field(default_factory=dict)
    builds: dict[str, int] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether every job has passed."""
        return not (self.diverged or self.unchecked)

    def __bool__(self) -> bool:
        return self.ok


async def run_check(queue: Queue[Any, Any], check: Check, mode: CheckMode, run: RunInfo, payload: Any) -> Finding:
    """Run a check in a context like that of a worker. The run is a new object, which no handler has finished."""
    from runstate.llm.adapters.instrument import guard_checks  # the meter builds on this layer, and is loaded on demand

    guard_checks()
    space, message = check.job.delivery.space, check.job.delivery.message
    data = await payloads.aunpack(space.session.config.payload_store, payload)
    context = RunContext(run, check.job.signal, message["attempt"], message["taskKey"], check.store.job_id)

    async def start() -> Finding:
        USE.set(Use(Run.entered(space, run), None))
        with use_context(context, None):
            return await check.run(mode, partial(_call_handler, queue, data))

    return await asyncio.ensure_future(start())


def message_of(task: Fields) -> Fields:
    """Return what a worker would receive for a job."""
    attempt = task["attempt"] + (task["state"] == "PENDING")
    message = {name: task[name] for name in ("taskKey", "label", "scopeId", "retryOf", "originId") if name in task}
    return message | {"id": task["messageId"], "taskId": task["id"], "attempt": attempt}


async def _call_handler(queue: Queue[Any, Any], data: Any, execution: Execution) -> Any:
    handler = queue.handler
    loop = asyncio.get_running_loop()
    input = queue.codecs.input.decode(data)
    assert handler is not None
    if is_async(handler):
        return await run_handler(execution, lambda: await_handler(handler(input)), blocking=False)

    async def call() -> Any:
        return call_handler(loop, handler, input)

    def run() -> Any:
        return run_blocking(run_handler(execution, call, blocking=True))

    value, error = await start_in_thread(partial(call_and_close, run))
    if error is not None:
        raise error
    return value


# ---------------------------------------------------------------------- before a job succeeds


async def check_result(queue: Queue[Any, Any], received: LeasedMessage, run: RunInfo, expected: str) -> None:
    """Raise DivergedError unless a replay of a running job returns the result that has this canonical JSON."""
    assert queue.settings.durable is not None
    check = Check(received.space, received.message, queue.settings.durable, received.lease.body)
    await check.load()
    finding = await run_check(queue, check, "result", run, received.message["payload"])
    cause = finding.cause
    if not finding.is_certain:
        text = f"check_replay cannot check job {received.message['taskId']} of queue {queue.name!r}: {cause}"
        report_once(text, ("unchecked", queue.name, cause))
        return
    if cause is None:
        if (again := canonical_json(queue.codecs.result.encode(finding.result))) == expected:
            return
        cause = f"it returns {shorten(again, RESULT_CHARACTERS)} instead of {shorten(expected, RESULT_CHARACTERS)}."
    raise DivergedError(
        f"check_replay: the job could not resume after a restart: {cause} Make every tool a step, read changing values "
        "such as the time in steps, and do not let a step change the agent's context. For sessions and parallel calls, "
        'see "Replayable handlers" in the manual.'
    )


# ---------------------------------------------------------------------- before a deploy


class DeployCheck:
    """Checks the unfinished jobs of some queues. It holds one page of jobs, and the histories that it is replaying."""

    def __init__(self, queues: Sequence[Queue[Any, Any]], *, progress: bool) -> None:
        self._queues = queues
        self._progress = progress
        self._report = ReplayReport()
        self._versions = {queue.name: Counter[int]() for queue in queues}
        self._shown_at = clock.monotonic()

    async def run(self, concurrency: int) -> ReplayReport:
        self._show("replaying the unfinished jobs. This runs their handlers' code, including tools that are not steps")
        running: set[asyncio.Future[None]] = set()
        try:
            for queue in self._queues:
                async for task in _unfinished(queue.run.space, queue.name):
                    running.add(asyncio.ensure_future(self._check(queue, task)))
                    await self._wait(running, concurrency - 1)
            await self._wait(running, 0)
        finally:
            for each in running:
                each.cancel()
        return self._conclude()

    async def _wait(self, running: set[asyncio.Future[None]], at_most: int) -> None:
        while len(running) > at_most:
            done, _ = await asyncio.wait(running, timeout=PROGRESS_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            running -= done
            for error in [each.exception() for each in done]:
                if error is not None:
                    raise error
            if clock.monotonic() >= self._shown_at + PROGRESS_SECONDS:
                self._shown_at = clock.monotonic()
                self._show(f"so far {self._counts()}")

    async def _check(self, queue: Queue[Any, Any], task: Fields) -> None:
        assert queue.settings.durable is not None
        space = queue.run.space
        check = Check(space, message_of(task), queue.settings.durable, {})
        try:
            with requiring_content(task["id"]):
                await check.load()
            run = await _run_of(space, task)
            stored = await _get(space, f"/messages/{task['messageId']}")  # last, to know that the history is whole
        except NotFoundError:  # it has been deleted meanwhile
            return
        newest = check.store.history.newest_call()
        if stored["state"] not in ("PENDING", "RUNNING") or newest is None:
            return
        finding = await run_check(queue, check, "history", run, stored["payload"])
        self._versions[queue.name][check.store.version] += 1
        if finding.cause is None:
            self._report.passed += 1
            return
        problem = ReplayProblem(task["id"], queue.name, shorten(finding.cause, CAUSE_CHARACTERS))
        (self._report.diverged if finding.is_certain else self._report.unchecked).append(problem)
        if finding.is_certain:
            build = newest.body.get("build", "")
            self._report.builds[build] = self._report.builds.get(build, 0) + 1
        verdict = "would not resume" if finding.is_certain else "cannot be checked"
        self._show(f"job {problem.job_id} of queue {queue.name!r} {verdict}: {problem.cause}")

    def _conclude(self) -> ReplayReport:
        report = self._report
        report.versions = {name: dict(sorted(counts.items())) for name, counts in self._versions.items()}
        for name, counts in report.versions.items():
            listed = ", ".join(f"{count} of version {version}" for version, count in counts.items())
            self._show(f"jobs of queue {name!r}: {listed or 'none that has a history and is unfinished'}")
        self._show(self._counts())
        for build, count in sorted(report.builds.items()):
            jobs = f"{count} {'job' if count == 1 else 'jobs'}"
            self._show(
                f"keep build {build!r} for {jobs}" if build else f"keep the code without RUNSTATE_BUILD for {jobs}"
            )
        if report.diverged:
            self._show('with RUNSTATE_BUILD, such jobs wait for their build. See "Deploying changes" in the manual')
        return report

    def _counts(self) -> str:
        report = self._report
        return f"{report.passed} passed, {len(report.diverged)} diverged, {len(report.unchecked)} unchecked"

    def _show(self, text: str) -> None:
        if self._progress:  # a cause can quote a model or a user
            sys.stderr.write(f"check_replay: {printable(text)}\n")


async def _get(space: Space, path: str, **query: Any) -> Fields:
    return (await run_async(space.request("GET", path, query=query))).body


async def _unfinished(space: Space, name: str) -> AsyncIterator[Fields]:
    """Yield the jobs of a queue that have a history, in all runs. A job can change its state between two listings."""
    queue_ids = [each["id"] for each in (await _get(space, "/mailboxes"))["mailboxes"] if each["name"] == name]
    seen = set[str]()
    for state in ("RUNNING", "PENDING", "RUNNING") if queue_ids else ():
        page: Fields = {}
        while not page or page["nextCursor"] is not None:
            page = await _get(space, "/tasks", mailboxId=queue_ids[0], state=state, cursor=page.get("nextCursor"))
            for task in page["tasks"]:
                if task.get("steps") and task["id"] not in seen:
                    seen.add(task["id"])
                    yield task


async def _run_of(space: Space, task: Fields) -> RunInfo:
    """Return the run in which a job's handler works: its own under `use`, and otherwise the top-level one."""
    run = await _get(space, f"/scopes/{task['scopeId']}")
    while run["parentId"] and (run.get("group") or not task.get("useRun")):
        run = await _get(space, f"/scopes/{run['parentId']}")
    return run_info(run)
