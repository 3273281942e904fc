"""Handles for jobs that were sent to a queue and for their questions, and the errors of jobs without a result.

A retry creates a new task, the job's next generation, and links the failed one to it. A handle follows those links.
"""

from __future__ import annotations

import asyncio
import math
import os
import pkgutil
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Any, Generic, Literal, TypeVar

from runstate._core.identity.keys import check_name
from runstate._core.runtime import worker_loop
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.reporting import report, report_once
from runstate._core.runtime.signals import Signal
from runstate._core.runtime.threads import run_in_thread
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.values import payloads
from runstate._core.values.codec import MESSAGE_DATA, PLAIN, Codec
from runstate._core.waits import deadlocks
from runstate._core.waits.long_poll import AsyncEvents, BlockingEvents, poll_while
from runstate._core.work.charges import note_refusal
from runstate._core.work.job_context import JOB, job_in, until_attempt_ends
from runstate.config.units import Duration, check_count, parse_duration
from runstate.durable.engine import stored_values
from runstate.durable.engine.calls import run_blocking
from runstate.durable.history import job_file
from runstate.durable.other_jobs import job_waits
from runstate.durable.other_jobs.recorded_call import Child, ending_of
from runstate.durable.state.routines import ROUTINE, JobWait
from runstate.errors import (
    ConfigError,
    ConflictError,
    NotFoundError,
    RunstateError,
    StoppedError,
    TaskFailedError,
    TimeoutError,
)
from runstate.queues.jobs.job_status import (
    TERMINAL_STATES,
    JobStatus,
    Position,
    Task,
    failure_text,
    job_status,
    next_job_page,
    recorded_failure,
)
from runstate.queues.jobs.job_steps import JobStep, read_steps
from runstate.queues.jobs.question_rows import Row, list_questions
from runstate.queues.jobs.reopening import reopen
from runstate.queues.jobs.within import Within
from runstate.runs.events import RunEvent, run_event
from runstate.runs.implicit_steps import Sending
from runstate.runs.run import Run, used_run
from runstate.streams.subscriptions import Piece, Subscription, aiterate, check_cursor, extras, iterate

R = TypeVar("R")


@dataclass(frozen=True)
class JobCodecs:
    """The codecs of a queue's inputs and results."""

    input: Codec = PLAIN
    result: Codec = PLAIN

    def check(self) -> None:
        """Raise ConfigError if an annotation of the handler cannot be used."""
        self.input.check()
        self.result.check()


_UNTYPED = JobCodecs()


class Job(Generic[R]):
    """A handle for a job, returned by `Queue.send` and `Queue.job`. It can be pickled.

    Producers that send the same input in the same run get handles for the same job.

    Attributes:
        id: The ID of the job's task. It changes when the handle finds that the job was retried.
    """

    _identified_by = ("_first_id",)

    def __init__(
        self,
        space: Space,
        id: str,
        queue_id: str = "",
        codecs: JobCodecs = _UNTYPED,
        queue_name: str = "",
        *,
        had_failed: bool = False,
        within: Within | None = None,
    ) -> None:
        """Without `queue_id`, the handle checks on first use that the job is in the queue `queue_name`.

        `had_failed` says that `send` found the job failed, so that its error is from an earlier run.
        """
        self.id = id
        self._first_id = id
        # A durable job's replay does not send again, and must get the same error.
        self._failed_id = id if had_failed and ROUTINE.get() is None else None
        self._space = space
        self._queue_id = queue_id
        self._queue_name = queue_name
        self._codecs = codecs
        self._within = within

    def result(self, timeout: Duration | None = None) -> R:
        """Wait for the job to end, and return its handler's result. After a retry, wait for the new generation.

        In a handler whose own job was retried, this retries a job that had failed before then. A durable job
        records how the job ended or that the wait timed out, so a replay sees the same.

        Args:
            timeout: The maximum wait, in seconds or as a string such as `"5m"`. By default, there is no limit.

        Raises:
            TaskFailedError: The job failed, expired or was cancelled.
            StoppedError: The run ended before the job did.
            TimeoutError: The job did not end within `timeout`. It is not cancelled.
            NotFoundError: The job was deleted, after its queue's `ttl` or with its run.
        """
        worker_loop.warn_if_in_handler("a wait for a job", "`await queue.acall(input)` or `await job.aresult()`")
        task = run_blocking(self._ending(parse_timeout(timeout), blocking=True))
        if task["state"] != "SUCCEEDED":
            raise job_error(self._space, self._codecs, task, is_old=self.id == self._failed_id, within=self._within)
        if ROUTINE.get() is not None:
            data = stored_values.loaded_result(task)
        else:
            data = payloads.unpack(self._space.session.config.payload_store, task["outcome"])
        result: R = self._codecs.result.decode(data)
        return result

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Async version of `result`."""
        task = await self._ending(parse_timeout(timeout), blocking=False)
        if task["state"] != "SUCCEEDED":
            raise await ajob_error(
                self._space, self._codecs, task, is_old=self.id == self._failed_id, within=self._within
            )
        if ROUTINE.get() is not None:
            result: R = self._codecs.result.decode(stored_values.loaded_result(task))
        else:
            result = await job_result(self._space, self._codecs, task)
        return result

    def retry(self, *, from_step: int | None = None) -> Job[R]:
        """Run a failed or cancelled job again, as a new generation with all its attempts. Return this handle.

        The new generation also reopens the failed jobs, named gathers and `once` calls that it waits for.

        Nothing changes if the job is waiting or running, for example because another process has retried it. A job of a
        `gather` call runs again in the run that made the call.

        A durable job resumes from its history, unless its queue's failure hook has `undo=True`.

        Args:
            from_step: The `number` of one of a durable job's `steps`. It and all later ones are discarded, so they run
                again with new keys. Pending messages are discarded too.

        Raises:
            ConflictError: The job succeeded or expired, it was cancelled by its `gather`, or its run has ended. With
                `from_step`, also if it has not ended. If its hook has yet to undo its steps, `details["reason"]` is
                `"undoing"` or `"hook_failed"`.
        """
        run_sync(self._retry(from_step))
        return self

    async def aretry(self, *, from_step: int | None = None) -> Job[R]:
        """Async version of `retry`."""
        await run_async(self._retry(from_step))
        return self

    def fork(self, *, from_step: int, keep_answers: bool = False) -> Job[R]:
        """Run the rest of an ended job again, as a new job, and return that job's handle. This job is unchanged.

        The new job replays the history before a step. It runs the rest with new keys, so those effects happen again.
        This needs the permission `content`, and `keep_history` if the job has succeeded.

        Args:
            from_step: The `number` of the first of this job's `steps` to run again.
            keep_answers: Whether the new job may reuse the messages and answers from before that step, although an
                approval was given for what this job did.

        Raises:
            ConflictError: The job has not ended, its content is gone, or a hook has undone its steps. If the fork would
                keep an answer, `details["reason"]` is `"keeps_answer"`.
            AuthError: The API key lacks the permission `content`.
        """
        return self._forked(self._forking(from_step, keep_answers).send())

    async def afork(self, *, from_step: int, keep_answers: bool = False) -> Job[R]:
        """Async version of `fork`."""
        return self._forked(await self._forking(from_step, keep_answers).asend())

    def export(self, path: str | os.PathLike[str] | None = None) -> dict[str, Any]:
        """Return an ended job as JSON data: its input, its result, its history and the results of its sub-agents.

        This needs the permission `content`, and `keep_history` if the job has succeeded.

        Args:
            path: A file to which the data is also written.

        Raises:
            ConflictError: The job has not ended, or its content is gone.
            AuthError: The API key lacks the permission `content`.
            ConfigError: The job has values in a payload store, and this client has none.
        """
        return run_sync(self._export(path))

    async def aexport(self, path: str | os.PathLike[str] | None = None) -> dict[str, Any]:
        """Async version of `export`."""
        return await run_async(self._export(path))

    def send(self, topic: str, data: Any, *, key: str | None = None) -> None:
        """Send a message to a durable job, which ends its `receive` on that topic.

        The message is kept until it is received, also through a failure and a plain retry.

        Args:
            topic: The name of the topic.
            data: Any JSON value except `None`, which `receive` returns at a timeout. Over 64 KiB, it needs a payload
                store.
            key: Deduplicates messages: a later one with the same topic and key is ignored.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The job has succeeded, or has ended and cannot be retried.
            ResultTooLargeError: The data exceeds 64 KiB, and there is no payload store.
            ResourceExhaustedError: The job has 1,000 pending messages.
        """
        self._sending(topic, data, key).send()

    async def asend(self, topic: str, data: Any, *, key: str | None = None) -> None:
        """Async version of `send`."""
        await self._sending(topic, data, key).asend()

    def offer(self, topic: str, data: Any, *, key: str | None = None) -> bool:
        """Send a message only if the job can still read it, and return whether it took it.

        Unlike `send`, this keeps no message for the retry of a job that has ended. A job that has taken a message can
        still fail or be cancelled before it reads it. If its handler returns without reading it, the job fails, so give
        the last `receive` `close=True`. A durable job records the answer, so a replay gets the same.

        Args:
            topic: The name of the topic.
            data: As for `send`.
            key: Makes the call safe to repeat. If the topic has had a message with this key, nothing is sent. The
                answer is then True if the job can still read that message, or has read it and has not been deleted.

        Returns:
            False if the job has ended or was deleted, its run has ended, or it has closed the topic.

        Raises:
            ConfigError: An argument is invalid.
            NotFoundError: The job belongs to another queue, or is not found in the run of `within`.
            ResultTooLargeError: The data exceeds 64 KiB, and there is no payload store.
            ResourceExhaustedError: The job has 1,000 pending messages.

        Example:
            if not job.offer("follow-up", message, key=message_id):
                job = answer.send(message)
        """
        return self._offering(topic, data, key).send()

    async def aoffer(self, topic: str, data: Any, *, key: str | None = None) -> bool:
        """Async version of `offer`."""
        return await self._offering(topic, data, key).asend()

    def questions(self, *, limit: int | None = None) -> list[Question]:
        """Return the open questions of the job and of the jobs below it, oldest job first.

        Args:
            limit: The maximum number of questions. By default, all are returned.

        Raises:
            NotFoundError: The job is not in the run of `within`, or else of an enclosing `use`, or in its child runs.
            AuthError: The API key lacks the permission `read`.
        """
        return run_sync(self._questions(used_run(), limit))

    async def aquestions(self, *, limit: int | None = None) -> list[Question]:
        """Async version of `questions`."""
        return await run_async(self._questions(used_run(), limit))

    def steps(self, *, content: bool = False) -> list[JobStep]:
        """Return the model calls, steps and waits in a durable job's history, oldest first.

        Of those that a failure or `retry(from_step=)` has discarded, it lists the model calls, which were paid for.

        Args:
            content: Whether to add each one's reply, result, error or message. This needs the permission `content`.

        Raises:
            AuthError: The API key lacks that permission.
        """
        return run_sync(self._steps(content))

    async def asteps(self, *, content: bool = False) -> list[JobStep]:
        """Async version of `steps`."""
        return await run_async(self._steps(content))

    def cost(self) -> Decimal:
        """Return the dollars that meters have charged so far for the model calls of the job and its sub-agents.

        It covers all attempts and retries, and needs no history. A call whose worker died counts with its reservation.
        A meter without a budget charges nothing. The charges of `budget` are not included.

        Raises:
            NotFoundError: The job was deleted, after its queue's `ttl` or with its run.
        """
        return run_sync(self._cost())

    async def acost(self) -> Decimal:
        """Async version of `cost`."""
        return await run_async(self._cost())

    def status(self) -> JobStatus:
        """Return the job's current state, without waiting.

        Raises:
            NotFoundError: The job was deleted, after its queue's `ttl` or with its run.
        """
        return run_sync(self._status())

    async def astatus(self) -> JobStatus:
        """Async version of `status`."""
        return await run_async(self._status())

    def events(self, *, after: str | None = None) -> BlockingEvents[RunEvent]:
        """Iterate over the events that the job's handler emits, from the oldest retained one until the job has ended.

        They are those of all attempts of the latest generation. Afterwards, `result` returns or raises at once.

        Events that the space no longer retains are skipped, except for the job's latest one. The iterator logs one
        warning if it may have skipped any.

        Args:
            after: The `cursor` of an event to resume after.

        Raises:
            CursorExpiredError: The events that follow `after` are no longer retained. Call `events()` without it.
            NotFoundError: The job was deleted, after its queue's `ttl` or with its run.

        Example:
            for event in job.events():
                print(event.data)
            print(job.result())
        """
        return BlockingEvents(partial(next_job_page, self._space, self._latest), run_event, Position.after(after))

    def aevents(self, *, after: str | None = None) -> AsyncEvents[RunEvent]:
        """Async version of `events`, for `async for`."""
        return AsyncEvents(partial(next_job_page, self._space, self._latest), run_event, Position.after(after))

    def stream(
        self,
        *,
        after: str | None = None,
        reasoning: bool = False,
        tools: bool = False,
        status: bool = False,
        ends: bool = False,
        wait: bool = True,
    ) -> Generator[Piece]:
        """Iterate over the text of the job and its sub-agents, until the job has ended.

        Their queues need `stream=True`. A reader who applies the pieces has each finished model call's text once,
        whatever has crashed or been retried. Closing the iterator does not cancel the job.

        Args:
            after: The `cursor` of a piece to resume after. By default, the stream is read from its start.
            reasoning: Whether to get the reasoning that the queues have chosen to stream.
            tools: The same for tool calls and their results.
            status: Whether to get a piece whenever the job or a sub-agent changes its state, within about a second.
            ends: Whether pieces say when their part is complete.
            wait: Pass `False` to stop after the pieces that are already stored.

        Raises:
            NotFoundError: The job or its stream was deleted, or the job has succeeded without one.
            CursorExpiredError: `after` is not from this stream. Discard the pieces so far, and read from the start.

        Example:
            for piece in job.stream():
                page[piece.part] = ("" if piece.reset else page.get(piece.part, "")) + piece.text
        """
        include = extras(reasoning=reasoning, tools=tools, status=status, ends=ends)
        return iterate(partial(self._subscribe, check_cursor(after), include), wait=bool(extras(wait=wait)))

    def astream(
        self,
        *,
        after: str | None = None,
        reasoning: bool = False,
        tools: bool = False,
        status: bool = False,
        ends: bool = False,
        wait: bool = True,
    ) -> AsyncGenerator[Piece]:
        """Async version of `stream`, for `async for`."""
        include = extras(reasoning=reasoning, tools=tools, status=status, ends=ends)
        return aiterate(partial(self._subscribe, check_cursor(after), include), wait=bool(extras(wait=wait)))

    def wake(self) -> JobStatus:
        """End the job's delay, and return its status.

        If the handler is running, the delay with which that attempt ends is skipped, so a wake is never lost. Nothing
        changes if the job is ready to start or has ended.
        """
        return run_sync(self._change("wake"))

    async def awake(self) -> JobStatus:
        """Async version of `wake`."""
        return await run_async(self._change("wake"))

    def cancel(self, reason: str | None = None) -> JobStatus:
        """Cancel the job for all its producers, unless it has ended, and return its status.

        Within 3 seconds, an async handler is cancelled and a synchronous one gets its `context().signal` set. A
        synchronous `once` function has its own signal, and continues. `retry` runs a cancelled job again.

        Args:
            reason: The text that the handler's signal, `status` and `result` report.
        """
        return run_sync(self._change("cancel", reason=reason), shield=True)

    async def acancel(self, reason: str | None = None) -> JobStatus:
        """Async version of `cancel`."""
        return await run_async(self._change("cancel", reason=reason), shield=True)

    # ------------------------------------------------------------------ internal to the SDK

    async def _latest(self) -> Task:
        return await self._check_access() or await self._follow(self._read)

    async def _check_access(self) -> Task | None:
        """Check on first use that the job is in the handle's run and queue. Return the job if that had to read it."""
        task = None if self._within is None else await self._within.check(self._space, self.id)
        if self._queue_id or not self._queue_name:
            return None
        if task is None or "retriedAs" in task:
            task = await self._follow(self._read)
        queue_id = task["mailboxId"]

        async def read_name() -> str:
            return str((await self._read(f"/mailboxes/{queue_id}"))["name"])

        name = await self._space.cached(("queue name", queue_id), read_name)
        if name != self._queue_name:
            raise NotFoundError(
                f"job {self.id} belongs to queue {name!r}, not to {self._queue_name!r}; call job() on that queue",
                status=404,
            )
        self._queue_id = queue_id
        return task

    async def _read(self, path: str) -> Task:
        return (await self._space.request("GET", path)).body

    async def _follow(self, request: Callable[[str], Awaitable[Task]]) -> Task:
        """Call `request` with the path of each generation from `id` on, and return the latest."""
        while True:
            try:
                task = await request(f"/tasks/{quote_segment(self.id)}")
            except NotFoundError as error:
                problem = "no longer exists:" if self._queue_id else "does not exist: the ID is wrong,"
                raise NotFoundError(
                    f"job {self.id} {problem} its queue's ttl= or the retention period has passed, or it was purged. "
                    "Send its input again, and read results sooner or raise ttl=.",
                    status=error.status,
                    request_id=error.request_id,
                    details=error.details,
                ) from error
            if "retriedAs" not in task:
                return task
            self.id = task["retriedAs"]

    async def _ending(self, seconds: float, *, blocking: bool) -> Task:
        """Return the task once it has ended. A durable job records that, and replays it."""
        task: Task | None
        if (routine := ROUTINE.get()) is None:
            task = run_sync(self._wait(seconds)) if blocking else await run_async(self._wait(seconds))
            if (refusal := _inherited_refusal(task)) is not None:
                note_refusal(refusal, is_cap=True)
        else:
            latest_id = self.id
            check = None if self._within is None else partial(self._within.check_replay, self._space, latest_id)
            read = partial(self._wait, long_poll=False)
            child = Child(
                self._space, self._first_id, latest_id, self._queue_id, read, self._wait, _inherited_refusal, check
            )
            task = await ending_of(routine, child, seconds, blocking=blocking)
            self.id = latest_id if task is None else task["id"]  # as in a replay
        if task is None or _is_unfinished(task):
            raise TimeoutError(
                f"job {self.id} has not ended within {seconds:g} s and was not cancelled. "
                f"Check that a worker serves its queue in its run or an ancestor; `runstate explain {self.id}` shows "
                "what else it waits for. Then call result() again or raise timeout=."
            )
        return task

    async def _wait(self, seconds: float, wait: JobWait | None = None, *, long_poll: bool = True) -> Task:
        """Return the latest generation when it has ended, or after `seconds`. Without `long_poll`, only read it."""
        time = asyncio.get_running_loop().time
        until = time() + seconds

        async def poll(path: str) -> Task:
            if long_poll:
                target = {"taskId": self.id}
                with deadlocks.waiting(self._space, target, until - time()) as watched:
                    polling = poll_while(self._space, path, _is_unfinished, until)
                    task = await job_waits.block(wait, watched, [target], polling)
            else:
                task = (await retry_transient(partial(self._space.request, "GET", path, busy_until=until), until)).body
            if (caller := job_in(self._space)) is None:
                return task
            if "retriedAs" not in task and caller.reopens_job(task):
                task = await reopen(self._space, task, caller.retry_fields, wait, until if long_poll else time())
            if task["state"] == "FAILED" and "parentId" in task and "retriedAs" not in task:
                # The caller may replace the job, so a bulk retry must leave it out from now on.
                receive = partial(self._space.request, "POST", f"/tasks/{task['id']}/receive-failure")
                task = {**task, **(await retry_transient(receive)).body}
            return task

        await retry_transient(self._check_access, until)
        with until_attempt_ends(self._queue_id):
            return await self._follow(poll)

    async def _retry(self, from_step: int | None) -> None:
        body = None
        if from_step is not None:
            body = {"fromStep": check_count(from_step, "from_step", 0)}
        if not _is_unfinished(await self._latest()) or body is not None:
            self.id = (await self._space.request("POST", f"/tasks/{self.id}/retry", body)).body["taskId"]

    def _forking(self, from_step: int, keep_answers: bool) -> Sending[list[str]]:
        """The result is the IDs of the new job and of its queue."""
        body = {"fromStep": check_count(from_step, "from_step"), "keepAnswers": keep_answers}

        async def request(step_key: str) -> list[str]:
            path = f"/tasks/{(await self._latest())['id']}/fork"
            fork = (await self._space.request("POST", path, body, idempotency_key=step_key or None)).body
            return [fork["id"], fork["mailboxId"]]

        return Sending("fork", body, request, self._first_id)

    def _forked(self, ids: Sequence[str]) -> Job[R]:
        return Job(self._space, ids[0], ids[1], self._codecs)

    async def _export(self, path: str | os.PathLike[str] | None) -> dict[str, Any]:
        read = partial(self._space.request, "GET", f"/tasks/{(await self._latest())['id']}/export")
        pages = [(await read()).body]
        while (cursor := pages[-1]["nextCursor"]) is not None:
            pages.append((await read(query={"cursor": cursor})).body)
        # In threads, because this loop renews leases.
        file = await asyncio.to_thread(job_file.assemble, pages, self._space.session.config.payload_store)
        if path is not None:
            await asyncio.to_thread(job_file.write, file, path)
        return file

    def _sending(
        self, topic: str, data: Any, key: str | None = None, *, step: int | None = None, by: str | None = None
    ) -> Sending[None]:
        """With `step`, the message is an answer that only this wait can receive."""
        message = _message(topic, data, key, "`receive`" if step is None else "a wait")
        if step is not None:
            message["step"] = step
        if by is not None:
            message["by"] = check_name(by, "by")
        return Sending(f"message:{topic}", message, partial(self._send, message), self._first_id)

    async def _send(self, message: Mapping[str, Any], default_key: str) -> None:
        await self._check_access()
        data = payloads.prepare_message(self._space.session.config.payload_store, message["data"])
        await stored_values.write_prepared(data)
        body = {**drop_none(key=default_key or None), **message, "data": data}
        reply = await self._space.request("POST", f"/tasks/{quote_segment(self.id)}/send", body)
        if reply.body.get("discarded"):
            report(
                f"job {self.id} will not receive this message on {message['topic']!r}: a retry from a step has "
                "discarded the earlier one with its key. To deliver it again, send it with a new key."
            )

    def _offering(self, topic: str, data: Any, key: str | None) -> Sending[bool]:
        message = _message(topic, data, key, "`receive`")
        return Sending(f"offer:{topic}", message, partial(self._offer, message), self._first_id)

    async def _offer(self, message: Mapping[str, Any], default_key: str) -> bool:
        if self._within is not None:
            await self._check_access()  # here, a deleted job must not differ from another run's
        data = payloads.prepare_message(self._space.session.config.payload_store, message["data"])
        body = {**drop_none(key=default_key or None), **message, "data": data}
        body |= drop_none(offer=True, queue=self._queue_name or None)
        await stored_values.write_prepared(data)
        try:
            await self._space.request("POST", f"/tasks/{quote_segment(self.id)}/send", body)
        except NotFoundError as error:
            if "otherQueue" in error.details:
                raise
            return False
        except ConflictError as error:
            if "reason" in error.details:  # the job has ended, or has closed the topic
                return False
            raise
        return True

    async def _status(self) -> JobStatus:
        return job_status(await self._latest())

    async def _subscribe(self, after: str | None, include: Sequence[str], optional: Sequence[str] = ()) -> Subscription:
        await retry_transient(self._check_access)
        return Subscription(self._space, self.id, after, [*include, *optional])

    async def _change(self, action: str, **body: Any) -> JobStatus:
        """Wake or cancel the latest generation. Earlier ones have ended, so the request does not affect them."""

        async def post(path: str) -> Task:
            return (await self._space.request("POST", f"{path}/{action}", drop_none(**body))).body

        await self._check_access()
        return job_status(await self._follow(post))

    async def _questions(self, run: Run | None, limit: int | None) -> list[Question]:
        await self._check_access()
        if self._within is not None:
            run_id = self._within.run_id
        else:
            run_id = (await run.info()).id if run is not None and self._space.is_same(run.space) else None

        def job_of(row: Row) -> Job[Any]:
            codecs = self._codecs if row["mailboxId"] == self._queue_id else _UNTYPED
            return Job(self._space, row["taskId"], row["mailboxId"], codecs, within=self._within)

        rows = await list_questions(self._space, limit, taskId=self.id, scopeId=run_id)
        return [question_of(row, job_of(row)) for row in rows]

    async def _steps(self, content: bool) -> list[JobStep]:
        await self._check_access()
        return await read_steps(self._space, self.id, content=content)

    async def _cost(self) -> Decimal:
        await self._check_access()
        found = await self._read(f"/tasks/{quote_segment(self.id)}/cost")
        if found["partial"] or found["withoutHistory"]:
            report_once(
                f"job {self.id} may have cost more than cost() says, because it began before the cluster's upgrade. "
                "`runstate spending` has all charges.",
                "partial cost",
            )
        return Decimal(found["cost"])

    def __reduce__(self) -> tuple[Any, ...]:
        return _PublicJobClass(), (self._space, self.id), vars(self)

    def __repr__(self) -> str:
        return f"<Job {self.id}>"


class _PublicJobClass:
    """Stands for `Job` in a pickle, which then names `runstate.Job` instead of this module.

    Changing `Job.__module__` would do the same, but `once` keys depend on that.
    """

    def __call__(self, space: Space, id: str) -> Job[Any]:  # `copy` calls this without pickling it
        return Job(space, id)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, ("runstate:Job",)


@dataclass(frozen=True)
class Question:
    """A question from `ask`, as it was when it was read. All its fields can be converted to JSON.

    Attributes:
        id: Its ID, which is safe in a URL. It stays the same through retries, a backup and an export.
        data: What was asked, as JSON data. Treat it as untrusted. `None` once the job's content has been deleted.
        state: `"open"` while it takes an answer. `"withdrawn"` means that its call was cancelled, or that its step
            has ended or was discarded. `"ended"` means that its job has ended.
        job_id: The ID of the job that has asked it.
        label: That job's label, or a short form of its input.
        step: Its number in `Job.steps`.
        since: When it was asked.
        until: Its deadline, or `None`.
        answered_by: The `by` of its answer, or `None`.
    """

    id: str
    data: Any
    state: Literal["open", "answered", "expired", "withdrawn", "ended"]
    job_id: str
    label: str
    step: int
    since: datetime
    until: datetime | None
    answered_by: str | None = None

    @property
    def job(self) -> Job[Any]:
        """The handle of the job that has asked it."""
        job: Job[Any] | None = vars(self).get("_job")
        if job is None:
            raise ConfigError(
                f"question {self.id} has no job, because it is a copy or comes from `runstate.testing.job`. Get the "
                "original with `runstate.question(id)`, or in a test pass `answers=`."
            )
        return job

    def answer(self, data: Any, *, by: str | None = None) -> None:
        """Answer the question. If this returns, `ask` returns `data`.

        A job that has failed keeps the answer for its retry.

        Args:
            data: Any JSON value except `None`, which `ask` returns at a timeout. Over 64 KiB, it needs a payload store.
            by: Who has answered, in up to 256 characters. The job's steps and the console show it.

        Raises:
            ConfigError: An argument is invalid.
            ConflictError: The question is no longer open. `details["reason"]` has its state.
        """
        self.job._sending(self.id, data, step=self.step, by=by).send()

    async def aanswer(self, data: Any, *, by: str | None = None) -> None:
        """Async version of `answer`."""
        await self.job._sending(self.id, data, step=self.step, by=by).asend()


def with_job(question: Question, job: Job[Any]) -> Question:
    """Attach the handle. It is no field, so that a question can be a step's argument or a web server's response."""
    vars(question)["_job"] = job
    return question


def question_of(row: Row, job: Job[Any]) -> Question:
    """Return the public form of a question, given the handle of its job."""
    question = Question(
        id=row["id"],
        data=row.get("data"),
        state=row["state"],
        job_id=row["taskId"],
        label=row["label"],
        step=row["step"],
        since=datetime.fromisoformat(row["since"]),
        until=None if row["until"] is None else datetime.fromisoformat(row["until"]),
        answered_by=row.get("answeredBy"),
    )
    return with_job(question, job)


def asking_job(space: Space, question: Row, codecs: JobCodecs = _UNTYPED) -> Job[Any]:
    """Return the handle of a question's job, given the question as the HTTP API returns it."""
    return Job(space, question["taskId"], question["mailboxId"], codecs)


def parse_timeout(timeout: Duration | None) -> float:
    """Return a timeout in seconds, or infinity for None. Raises ConfigError."""
    return math.inf if timeout is None else parse_duration(timeout, "timeout")


def _message(topic: str, data: Any, key: str | None, receiver: str) -> dict[str, Any]:
    """Return the request fields of a message. Raises ConfigError."""
    if data is None:
        raise ConfigError(f"data: must not be None, which {receiver} returns at a timeout; send True or a dict")
    message = {"topic": check_name(topic, "topic"), "data": MESSAGE_DATA.encode(data)}
    if key is not None:
        message["key"] = check_name(key, "key")
    return message


def _is_unfinished(task: Task) -> bool:
    return task["state"] not in TERMINAL_STATES


def _inherited_refusal(task: Task) -> TaskFailedError | None:
    """Return the error that fails the calling job, even if it catches the failure of this one, or None."""
    caller = JOB.get()
    if caller is None or not caller.inherits_refusals or task["state"] != "FAILED" or "cause" not in task:
        return None
    text = (
        f"a budget refused job {task['id']}, which fails the calling job. After a top-up, retry the calling job. "
        f"The error: {failure_text(task)}"
    )
    return TaskFailedError(text, job_id=task["id"], reason=task.get("outcomeReason"), details=task["cause"])


async def job_result(space: Space, codecs: JobCodecs, task: Task, signal: Signal | None = None) -> Any:
    """Return the result of a task that succeeded. Runs on the caller's loop. For `signal`, see `payloads`."""
    return codecs.result.decode(await payloads.aunpack(space.session.config.payload_store, task["outcome"], signal))


async def ajob_error(
    space: Space, codecs: JobCodecs, task: Task, *, is_old: bool = False, within: Within | None = None
) -> RunstateError:
    """Async version of `job_error`."""
    if payloads.is_reference(task.get("input")):
        return await run_in_thread(lambda: job_error(space, codecs, task, is_old=is_old, within=within))
    return job_error(space, codecs, task, is_old=is_old, within=within)


def job_error(
    space: Space, codecs: JobCodecs, task: Task, *, is_old: bool = False, within: Within | None = None
) -> RunstateError:
    """Return the exception for a job that ended without a result. This may read its input from the payload store."""
    job_id = task["id"]
    reason = task.get("outcomeReason") or task["state"].lower()
    if reason == "scope_cancelled":
        return StoppedError(f"job {job_id} was cancelled because its run ended; send it again in a new run")
    failed = task["state"] == "FAILED"
    message = failure_text(task) if failed else f"job {job_id} is {task['state']}: {reason}"
    error = TaskFailedError(message, job_id=job_id, reason=reason, details=task.get("cause") if failed else None)
    error.job = Job(space, job_id, task["mailboxId"], codecs, within=within)
    error.label = task.get("label")
    error.attempts = task["attempt"]
    error.traceback = task.get("traceback")
    if "input" in task:
        error.input = task["input"]
        with suppress(RunstateError):  # an input that cannot be restored may be why the job failed
            error.input = payloads.unpack(space.session.config.payload_store, error.input)
            error.input = codecs.input.decode(error.input)
    if failed and "input" in task:
        error.__cause__ = recorded_failure(space, task, is_old=is_old)
    return error
