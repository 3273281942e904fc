"""What a failure hook gets, and the handler that reads it. The input of a hook's job is only an ID."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Generic, Literal, TypeVar

from runstate._core.identity.keys import OMIT_NONE
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.runtime.threads import is_async
from runstate._core.transport.encoding import quote_segment
from runstate._core.values import payloads
from runstate._core.values.codec import Codec
from runstate.durable.state.routines import ROUTINE, Execution
from runstate.errors import ConfigError, NonRetryableError, NotFoundError, ValidationError
from runstate.queues.jobs.job_steps import JobStep, read_steps_to_undo

I = TypeVar("I")  # noqa: E741

HOOKS_RUN = "runstate.hooks"  # the cluster submits the jobs of all hooks in the run of this name

Fields = Mapping[str, Any]


@dataclass(frozen=True)
class Failure(Generic[I]):
    """A job that has ended without success, as its queue's `on_failure` hook gets it.

    Attributes:
        job_id: The ID that the job's handler saw in `context().job_id`. A retry keeps it.
        state: How it has ended.
        reason: The error of a failed job. Otherwise the reason, such as `"cancelled"`, `"scope_cancelled"` for a run
            that has ended, `"group_finalized"` for a `gather` that no longer needs it, or `"deadline"`.
        budget: The name of the budget that refused its last attempt, or `None`.
        input: Its input. If that does not fit the handler's annotation, it is the JSON data.
        tags: The tags of its run.
        steps: With `undo=True`, its steps at any depth, newest first, each with its `key` and its `content`. A step
            that has not succeeded may still have had its effect. Without `undo`, the list is empty.
        step: The name of the step whose error has failed the job, or `None`. For nested steps, it is the outermost.
    """

    job_id: str
    state: Literal["failed", "cancelled", "expired"]
    reason: str
    budget: str | None
    input: I
    tags: Mapping[str, str]
    steps: list[JobStep]
    step: str | None = field(default=None, metadata={OMIT_NONE: True})


def hook_handler(hook: Callable[[Failure[Any]], Any], codec: Codec, *, undo: bool) -> Callable[[Any], Any]:
    """Return the handler of a hook's queue. A job that has ended cannot change, so reading it needs no step."""

    def handle(_: Any) -> Any:
        execution = _execution()
        found, steps = run_sync(_read(execution, undo=undo))
        data = payloads.unpack(execution.store.payload_store, found["input"], execution.job.signal)
        return hook(_failure(found, codec, data, steps))

    async def handle_async(_: Any) -> Any:
        execution = _execution()
        found, steps = await run_async(_read(execution, undo=undo))
        data = await payloads.aunpack(execution.store.payload_store, found["input"], execution.job.signal)
        return await hook(_failure(found, codec, data, steps))

    return handle_async if is_async(hook) else handle


def _execution() -> Execution:
    routine = ROUTINE.get()
    assert routine is not None
    return routine.execution


async def _read(execution: Execution, *, undo: bool) -> tuple[Fields, list[JobStep]]:
    delivery = execution.job.delivery
    path = f"/messages/{quote_segment(delivery.message['id'])}/failure"
    retry = execution.store.retry
    try:
        found = (await retry(lambda: delivery.space.request("GET", path, query=delivery.lease.body))).body
    except NotFoundError as error:
        raise NonRetryableError(error.message) from None
    if not found["undo"]:
        return found, []
    if not undo:  # its success would let the job start over, although nothing was undone
        raise ConfigError(
            f"the hook must undo the steps of job {found['taskId']}, but this worker defines it without undo=True. "
            "Deploy the code that has that option"
        )
    return found, await retry(lambda: read_steps_to_undo(delivery.space, found["taskId"], delivery.lease.body))


def _failure(found: Fields, codec: Codec, data: Any, steps: list[JobStep]) -> Failure[Any]:
    input = data
    with suppress(ValidationError):  # this may be why the job has failed
        input = codec.decode(data)
    budget = found.get("cause", {}).get("budget")
    state = found["state"].lower()
    return Failure(found["jobId"], state, found["reason"], budget, input, found["tags"], steps, found.get("step"))
