"""In a durable job, `gather` is a step, so a replay sends no job again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from runstate._operations.durable import exceptions
from runstate._operations.durable.flows import Step, run_step
from runstate._operations.durable.routines import Routine
from runstate.errors import TaskFailedError
from runstate.keys import hash_args
from runstate.verbs.jobs import Job, JobCodecs


async def gather_as_step(
    routine: Routine,
    queue: str,
    identity: Sequence[Any],
    collect: Callable[[str], Awaitable[list[Any]]],
    inputs: Sequence[Any],
    codecs: JobCodecs,
    job: Callable[[str], Job[Any]],
) -> list[Any]:
    """Return the recorded result of `collect`, which takes the default name of its group."""

    def encode(item: Any) -> dict[str, Any]:
        is_error = isinstance(item, TaskFailedError)
        return {"error": exceptions.describe(item)} if is_error else {"result": codecs.result.encode(item)}

    def decode(index: int, item: Mapping[str, Any]) -> Any:
        if "result" in item:
            return codecs.result.decode(item["result"])
        error: Any = exceptions.rebuild(item["error"])
        error.job, error.input = error.job_id and job(error.job_id), inputs[index]  # such a list has every input
        return error

    async def drop_ids(items: list[dict[str, Any]]) -> list[dict[str, Any]]:
        for item in (each for each in items if "error" in each):
            item["error"]["attributes"]["job_id"] = None
        return items

    step = Step(
        f"gather:{queue}",
        hash_args(["gather", identity]),
        collect,
        lambda items: list(map(encode, items)),
        after_import=drop_ids,
    )
    return [decode(*each) for each in enumerate(await run_step(routine, step, blocking=False))]
