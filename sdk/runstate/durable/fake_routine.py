"""Keep the steps, waits, questions and events of `testing.job` in memory, in place of a history."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any, NamedTuple

from runstate._core.identity.keys import hash_args
from runstate._core.values import tags
from runstate._core.values.codec import MESSAGE_DATA
from runstate._core.values.encoding import serialize
from runstate._core.work.call_tracking import call_variable, setting
from runstate._core.work.context import context
from runstate._core.work.verdicts import classify
from runstate.durable.engine.failures import ends_attempt
from runstate.durable.step import Step
from runstate.errors import ConfigError, NonRetryableError, ValidationError

EVENT_BYTES_MAX = 4_096  # the cluster's limit
KEY_CHARACTERS = 32


FAKE_ROUTINE: ContextVar[FakeRoutine | None] = call_variable("runstate_fake_routine", None)


class EmittedEvent(NamedTuple):
    """An event that a `FakeJob` has collected. It equals the tuple `(type, data)`.

    Attributes:
        type: The type that was passed to `emit`.
        data: The data, as a reader of the event would get it.
    """

    type: str
    data: dict[str, Any]


class FakeJob:
    """What the code in a `job()` block has done.

    Attributes:
        events: An `EmittedEvent` for each call of `emit`, oldest first.
        questions: The JSON data of each call of `ask`, oldest first.
    """

    def __init__(self) -> None:
        self.events: list[EmittedEvent] = []
        self.questions: list[Any] = []


def fake_routine() -> FakeRoutine | None:
    """Return the caller's routine in a `job()` block. A `once` function or a real job has its own key, and none."""
    routine = FAKE_ROUTINE.get()
    current = context()
    return routine if routine is not None and current is not None and current.key == routine.key else None


class FakeExecution:
    """What the routines of a block share. `outcomes` has the JSON text of each finished step and wait, by its key."""

    def __init__(self, pending: list[tuple[str, Any]], answer: Callable[[Any], Any], version: int) -> None:
        self.job = FakeJob()
        self.pending = pending
        self.answer = answer
        self.version = version
        self.started_at = datetime.now(UTC)
        self.outcomes: dict[str, str] = {}
        self.lock = threading.Lock()


class FakeRoutine:
    """The block, or one try of a step in it. As in a real job, a later try gets the outcomes of the nested calls."""

    def __init__(self, execution: FakeExecution, key: str) -> None:
        self.execution = execution
        self.key = key
        self._calls: Counter[str] = Counter()

    def _next_key(self, *identity: str) -> str:
        """Return the key of a call. It does not depend on the order of different calls, which may be parallel."""
        call = hash_args([self.key, *identity])
        with self.execution.lock:
            self._calls[call] += 1
            return hash_args([call, self._calls[call]])[:KEY_CHARACTERS]

    async def run_step(self, step: Step) -> Any:
        """Return the JSON data of a step's result, or raise the error of its last try."""
        key = self._next_key("step", step.identity)
        outcomes = self.execution.outcomes
        if key not in outcomes:
            value = await self._try_step(step, key)
            try:
                outcomes[key] = json.dumps(tags.split(step.encode(value)))
            except Exception as error:
                message = f"step {step.name!r} has run, but its result cannot be recorded: {error}"
                raise NonRetryableError(message) from error
        data, types = json.loads(outcomes[key])
        return data if types is None else tags.Tagged(data, types)

    async def _try_step(self, step: Step, key: str) -> Any:
        tries = 0
        while True:
            tries += 1
            try:
                with setting(FAKE_ROUTINE, FakeRoutine(self.execution, key)):
                    return await step.function(key)
            except Exception as error:
                if ends_attempt(error) or classify(error).job == "fail" or step.retry_delay(error, tries) is None:
                    raise

    def receive(self, verb: str, topics: Sequence[str], seconds: float | None) -> tuple[str, Any] | None:
        """Return the topic and data of the earliest message. Without one, time out at once or raise ConfigError."""
        key = self._next_key("wait", *sorted(set(topics)))
        execution = self.execution
        with execution.lock:
            if key not in execution.outcomes:
                at = next((at for at, (topic, _) in enumerate(execution.pending) if topic in topics), None)
                if at is None and seconds is None:
                    raise ConfigError(
                        f"{verb}: no message is left on {' or '.join(map(repr, topics))}, so the job would wait "
                        f"forever. Add one with runstate.testing.job(messages={{{topics[0]!r}: [...]}})."
                    )
                execution.outcomes[key] = json.dumps(None if at is None else execution.pending.pop(at))
        message = json.loads(execution.outcomes[key])
        return None if message is None else (message[0], message[1])

    async def ask(self, data: Any, seconds: float | None, notify: Callable[[str], Awaitable[None]] | None) -> Any:
        """Collect a question, call `notify` with its key, and return its answer."""
        key = self._next_key("question", hash_args([data]))
        execution = self.execution
        if key not in execution.outcomes:
            execution.job.questions.append(data)
            if notify is not None:
                with setting(FAKE_ROUTINE, FakeRoutine(execution, key)):
                    await notify(key)
            answer = execution.answer(data)
            if answer is None and seconds is None:
                raise ConfigError(f"ask: the answer to {data!r:.80} is None, but that question has no timeout")
            execution.outcomes[key] = json.dumps(MESSAGE_DATA.encode(answer))
        return json.loads(execution.outcomes[key])

    def emit(self, fields: Mapping[str, Any]) -> str:
        """Collect an event, and return its cursor."""
        if (size := len(serialize(fields["payload"]))) > EVENT_BYTES_MAX:
            raise ValidationError(f"emit: the data has {size} bytes, over {EVENT_BYTES_MAX}; pass a reference to it")
        events = self.execution.job.events
        events.append(EmittedEvent(fields["type"], fields["payload"]))
        return str(len(events))
