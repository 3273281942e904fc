"""A stand-in for a durable job, in which a unit test calls a tool without a cluster. `runstate.testing` exports it."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from runstate._operations.call_tracking import call_variable, setting
from runstate._operations.consuming.verdicts import classify
from runstate._operations.durable.flows import Step
from runstate._operations.durable.tries import ends_attempt
from runstate._values import tags
from runstate._values.codec import MESSAGE_DATA
from runstate._values.encoding import serialize
from runstate.errors import ConfigError, NonRetryableError, ValidationError
from runstate.keys import check_name, hash_args
from runstate.signals import Flag
from runstate.units import check_count
from runstate.verbs import owners
from runstate.verbs.context import RunContext, RunInfo, context, use_context
from runstate.verbs.jobs import Question

EVENT_BYTES_MAX = 4_096  # the cluster's limit
KEY_CHARACTERS = 32

Answers = Sequence[Any] | Callable[[Any], Any]

_ROUTINE: ContextVar[FakeRoutine | None] = call_variable("runstate_fake_routine", None)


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


@contextmanager
def job(
    *, answers: Answers = (), messages: Mapping[str, Sequence[Any]] | None = None, version: int = 1
) -> Iterator[FakeJob]:
    """Run a `with` block as if it were the handler of a durable job. It needs no server and no settings.

    `context`, `step`, `ask`, `receive`, `receive_any`, `emit`, `job_version` and `job_started_at` work in the block.
    Calls that need a cluster, such as those of `once`, `budget` or a queue, behave as they do outside it.

    Args:
        answers: The list of what `ask` returns, in the order of its calls, or a function from a question's data to
            its answer. `None` stands for a timeout. With no answer left, `ask` raises `ConfigError`.
        messages: For each topic, the list of its messages. They count as sent in the order in which they are written.
            With none left, a wait returns None at once if it has a timeout, and otherwise raises `ConfigError`.
        version: What `job_version` returns.

    Yields:
        The `FakeJob`.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        with runstate.testing.job(answers=[True]) as job:
            assert refund("17") == "refunded"
        assert job.questions == ["Refund order 17?"]
    """
    pending = _parse_messages({} if messages is None else messages)
    execution = _Execution(pending, _parse_answers(answers), check_count(version, "version"))
    handler = RunContext(RunInfo("test-run", "test"), Flag(), key="test-key", job_id="test-job")
    owners.install()
    routine = FakeRoutine(execution, "test-key")
    with use_context(handler, None), setting(_ROUTINE, routine), setting(owners.IN_FAKE_JOB, True):
        yield execution.job


def _parse_answers(answers: Answers) -> Callable[[Any], Any]:
    if callable(answers):
        return answers
    if not isinstance(answers, (list, tuple)):
        raise ConfigError(f"answers: must be a list, such as [True], or a function, not {answers!r:.80}")
    left = list(answers)

    def next_answer(question: Any) -> Any:
        if not left:
            raise ConfigError(
                f"ask: no answer is left for {question!r:.80}. Add one with runstate.testing.job(answers=[...]), or "
                "None for a timeout."
            )
        return left.pop(0)

    return next_answer


def _parse_messages(messages: Mapping[str, Sequence[Any]]) -> list[tuple[str, Any]]:
    if not isinstance(messages, Mapping):
        raise ConfigError(f"messages: must map topics to lists, such as {{'approval': [True]}}, not {messages!r:.80}")
    for topic, values in messages.items():
        check_name(topic, "topic")
        if not isinstance(values, (list, tuple)):
            raise ConfigError(f"messages: topic {topic!r} needs a list of messages; pass [{values!r:.80}]")
        if any(value is None for value in values):
            raise ConfigError(
                f"messages: topic {topic!r} has None, which `receive` returns at a timeout; to test one, omit it"
            )
    return [(topic, MESSAGE_DATA.encode(value)) for topic, values in messages.items() for value in values]


def fake_routine() -> FakeRoutine | None:
    """Return the caller's routine in a `job()` block. A `once` function or a real job has its own key, and none."""
    routine = _ROUTINE.get()
    current = context()
    return routine if routine is not None and current is not None and current.key == routine.key else None


class _Execution:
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

    def __init__(self, execution: _Execution, key: str) -> None:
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
                with setting(_ROUTINE, FakeRoutine(self.execution, key)):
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

    async def ask(
        self, data: Any, seconds: float | None, notify: Callable[[Question, str], Awaitable[None]] | None
    ) -> Any:
        """Collect a question, announce it, and return its answer."""
        key = self._next_key("question", hash_args([data]))
        execution = self.execution
        if key not in execution.outcomes:
            execution.job.questions.append(data)
            if notify is not None:
                now = datetime.now(UTC)
                until = None if seconds is None else now + timedelta(seconds=seconds)
                number = len(execution.job.questions)
                question = Question(f"qst_{key}", data, "open", "test-job", "test", number, now, until)
                with setting(_ROUTINE, FakeRoutine(execution, key)):
                    await notify(question, key)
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
