"""Send a job: its destination, its request, and the choice of its key. The coroutines run on the private loop."""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from runstate._core.identity.keys import KEY_CHARACTERS
from runstate._core.resources.lookup import Key, parse_key
from runstate._core.runtime import native, tracing
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.work.context import RunInfo
from runstate._core.work.job_context import JOB, job_in
from runstate._core.work.verdicts import parse_delay
from runstate.config.units import Duration, check_count
from runstate.durable.engine import stored_values
from runstate.errors import (
    ConfigError,
    ConflictError,
    StoppedError,
)
from runstate.queues.options import delay_fields
from runstate.runs.implicit_steps import JobSending
from runstate.runs.run import USE, Run
from runstate.runs.senders import count_call
from runstate.streams.choices import UNSTREAMED

PRIORITY_MAX = 1_000_000
SUFFIX_CHARACTERS = 16
SHARED_STATES = ("PENDING", "RUNNING", "FAILED")  # in which an equal input gets a job in a run with a key

Submitted = Mapping[str, Any]  # the response to a submission, and its `taskKey`
Submit = Callable[[str], Awaitable[Submitted]]  # takes the job's key

# By the key of an input: the jobs of one `use` block.
_counts: WeakKeyDictionary[object, Counter[str]] = WeakKeyDictionary()
_lock = native.Lock()


@dataclass(frozen=True)
class Address:
    """The destination of a queue's jobs.

    Attributes:
        run: The run.
        mailbox_id: The queue's ID.
        requirements: The request fields that give each job its resource requirements. Empty if it has none.
        has_retry_delay: Whether the queue has its own `retry_delay_seconds`.
        requirements_replaced: Whether an update of the queue has replaced the requirements that this program declares.
        use_run: Whether the jobs are sent under `use`, so that their handlers work in `run`.
    """

    run: RunInfo
    mailbox_id: str
    requirements: Mapping[str, Any]
    has_retry_delay: bool
    requirements_replaced: bool
    use_run: bool

    def fields_of(self, task: Mapping[str, Any]) -> dict[str, Any]:
        """Return a job's request fields with its requirements."""
        fields = {**task, **self.requirements}
        if self.use_run:
            fields["useRun"] = True
        return fields


Locate = Callable[[], Awaitable[Address]]


class Submission:
    """One call of `Queue.send`. Create it in the caller's task or thread, because it counts the sends in their order.

    Attributes:
        failed: The IDs of the existing jobs that it has found failed.
    """

    def __init__(
        self,
        queue_name: str,
        address_in: Callable[[Run], Awaitable[Address]],
        run: Run,
        task: Mapping[str, Any],
        order: Mapping[str, int],
        ttl_ms: int | None,
        *,
        shares_equal_inputs: bool,
    ) -> None:
        """`task` has the request fields of the job's key and input, and `order` those from `order_fields`."""
        self._queue_name = queue_name
        self._address_in = address_in
        self._task = task
        self._order = order
        self._ttl_ms = ttl_ms
        self._key = task["taskKey"]
        self._choice = None if "inputHash" in task or shares_equal_inputs else _KeyChoice(run, self._key)
        self._run = run
        self.failed: set[str] = set()

    def as_step(self) -> JobSending[list[str]]:
        """Return the call that sends the job, and that a durable job records.

        Its result is the job's ID, the queue's ID, and the job's key if that is not the key of the task.
        """
        return JobSending(f"send:{self._queue_name}", self._key, self._run, self._send, self._find)

    async def _send(self, run: Run, step_id: str) -> list[str]:
        await stored_values.write_prepared(self._task["input"])
        address = await self._address_in(run)
        submit = partial(self._submit, run, address, step_id)
        job = await (submit(self._key) if self._choice is None else self._choice.submit(submit, address.run, step_id))
        if job["state"] == "FAILED" and not job["created"]:
            self.failed.add(job["taskId"])
        return [job["taskId"], address.mailbox_id, *([] if job["taskKey"] == self._key else [job["taskKey"]])]

    async def _submit(self, run: Run, address: Address, step_id: str, key: str) -> Submitted:
        """Send the job under a key."""
        space = run.space
        body = {"scopeId": address.run.id, "mailboxId": address.mailbox_id, **address.fields_of(self._task)}
        body |= {"taskKey": key, **self._order, **drop_none(ttlMs=self._ttl_ms)}
        # A resent request may find that its job has ended, and the queue may have a TTL that this definition lacks.
        if self._ttl_ms is not None or "keyedBy" in self._task or address.run.key is not None:
            body["submissionId"] = step_id or secrets.token_hex(16)
        try:
            with tracing.send_span(self._queue_name) as span:
                submitted = (await space.request_with_backoff("POST", "/tasks", body | sender_fields(space))).body
                if span is not None:
                    span.set_attribute(tracing.JOB_ID, submitted["taskId"])
        except StoppedError:
            if address.run.key is not None:
                run.raise_if_stopped()
            raise
        return {**submitted, "taskKey": key}

    async def _find(self, run: Run, recorded: list[str]) -> list[str]:
        """Look up a job that an import has moved. If it is gone, only the history can have its result."""
        key = recorded[2] if len(recorded) > 2 else self._key
        address = await self._address_in(run)
        query = {"scopeId": address.run.id, "mailboxId": address.mailbox_id, "taskKey": key}
        tasks = (await run.space.request("GET", "/tasks", query=query)).body["tasks"]
        job_id = tasks[0]["id"] if tasks else f"tsk_not_imported_{recorded[0]}"
        return [job_id, address.mailbox_id]


def order_fields(priority: int, delay: Duration | None) -> dict[str, int]:
    """Return the request fields that decide when a job starts. Raises ConfigError."""
    seconds = 0.0 if delay is None else parse_delay(delay, "delay")
    fields = drop_none(priority=check_count(priority, "priority", -PRIORITY_MAX, PRIORITY_MAX) or None)
    return fields | delay_fields(seconds) if seconds else fields


def sender_fields(space: Space) -> dict[str, Any]:
    """Return the request fields that link a job to the caller's trace, and to its job and that one's retry."""
    fields: dict[str, Any] = {**tracing.context_fields({} if (job := JOB.get()) is None else job.delivery.message)}
    if (parent := job_in(space)) is not None:
        fields |= parent.retry_fields
        fields["parentId"] = parent.delivery.message["taskId"]
    if UNSTREAMED.get():
        fields["unstreamed"] = True
    return fields


# ------------------------------------------------------------------ keys


class _KeyChoice:
    """The key of a send to an agent that names none. Such a send is a new job, so the key of the input gets a suffix.

    Code that runs again must find its job, so the suffix depends on the sender:

    - In a durable job, it derives from the step of the send.
    - In a plain job or a `once` function, it derives from that sender and from the number of its equal sends so far.
    - In a run with a key, the whole request may have arrived twice. The first job for an input therefore has no suffix.
    - Anywhere else, it is random.
    """

    def __init__(self, run: Run, input_key: str) -> None:
        self._run = run
        self._input_key = input_key
        self._send_id = count_call(input_key)
        self._block = USE.get() if run.is_used else None

    async def submit(self, submit: Submit, run: RunInfo, step_id: str) -> Submitted:
        """Send the job to `run`. `step_id` is "" outside a durable job. Runs on the private loop."""
        send_id = step_id or self._send_id
        if not send_id and run.key is not None:
            return await self._submit_for_request(submit, run)
        return await submit(f"{self._input_key}-{(send_id or secrets.token_hex(16))[:SUFFIX_CHARACTERS]}")

    async def _submit_for_request(self, submit: Submit, run: RunInfo) -> Submitted:
        """If an equal input has been answered, only the `use` block that got that job can know that this one is new."""
        with _lock:
            counts = Counter[str]() if self._block is None else _counts.setdefault(self._block, Counter())
        count = counts[self._input_key]
        earlier = await submit(_nth_key(self._input_key, count)) if count else None
        if earlier is not None and earlier["state"] in SHARED_STATES:
            return earlier
        try:
            job = await submit(_nth_key(self._input_key, count + 1))
        except StoppedError:
            if earlier is None:
                raise
            return earlier
        if not (job.get("sameSubmission") or job["state"] in SHARED_STATES) and await self._is_active(run):
            raise ConflictError(
                f"failed to send the job: run {run.id} (key {run.key!r}) has had an equal input, whose job "
                f"{job['taskId']} has ended. This can be a new request, or the same one again. Pass key= to `send`, "
                "such as the ID of the message or the request.",
                details={"reason": "needs_key", "taskId": job["taskId"]},
            )
        counts[self._input_key] = max(counts[self._input_key], count + 1)
        return job

    async def _is_active(self, run: RunInfo) -> bool:
        return bool((await self._run.space.request("GET", f"/scopes/{run.id}")).body["effective"] == "ACTIVE")


def named_key(queue_name: str, key: Key) -> str:
    """Return the key of the job that `send(key=)` names. Raises ConfigError."""
    if isinstance(key, str) and not 1 <= len(key) <= KEY_CHARACTERS:
        raise ConfigError(f"key: must have 1 to {KEY_CHARACTERS} characters, not {len(key)}")
    return f"{queue_name}:{parse_key(key)}"


def number_equal_tasks(tasks: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the tasks of one `gather`, each with a key of its own. Their run is new, or belongs to the call's name."""
    counts = Counter[str]()
    numbered = []
    for task in tasks:
        key = task["taskKey"]
        counts[key] += 1
        numbered.append(task | {"taskKey": _nth_key(key, counts[key])})
    return numbered


def _nth_key(input_key: str, number: int) -> str:
    return input_key if number == 1 else f"{input_key}-{number}"
