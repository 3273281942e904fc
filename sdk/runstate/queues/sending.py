"""Choose the key of a job that `send` names, or that is sent to an agent without a key.

Each send of the second kind is a new job, so the key of the input gets a suffix. Code that runs again must find its
job, so the suffix depends on the sender:

- In a durable job, it derives from the step of the send.
- In a plain job or a `once` function, it derives from that sender and from the number of its equal sends so far.
- In a run with a key, the whole request may have arrived twice. The first job for an input therefore has no suffix.
- Anywhere else, it is random.
"""

from __future__ import annotations

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from runstate._core.identity.keys import KEY_CHARACTERS
from runstate._core.resources.lookup import Key, parse_key
from runstate._core.runtime import native
from runstate._core.work.context import RunInfo
from runstate.errors import ConfigError, ConflictError, StoppedError
from runstate.runs.run import USE, Run
from runstate.runs.senders import count_call

SUFFIX_CHARACTERS = 16
SHARED_STATES = ("PENDING", "RUNNING", "FAILED")  # in which an equal input gets a job in a run with a key

Submitted = Mapping[str, Any]  # the response to a submission, and its `taskKey`
Submit = Callable[[str], Awaitable[Submitted]]  # takes the job's key

# By the key of an input: the jobs of one `use` block.
_counts: WeakKeyDictionary[object, Counter[str]] = WeakKeyDictionary()
_lock = native.Lock()


class KeyChoice:
    """The choice for one send. Create it in the caller's task or thread, because it counts the sends in their order."""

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
