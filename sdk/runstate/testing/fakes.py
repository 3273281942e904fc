"""A stand-in for a durable job, in which a unit test calls a tool without a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.runtime.signals import Flag
from runstate._core.values.codec import MESSAGE_DATA
from runstate._core.work.call_tracking import setting
from runstate._core.work.context import RunContext, RunInfo, use_context
from runstate.config.units import check_count
from runstate.durable.fake_routine import FAKE_ROUTINE, FakeExecution, FakeJob, FakeRoutine
from runstate.errors import ConfigError
from runstate.runs import patches

Answers = Sequence[Any] | Callable[[Any], Any]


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
    execution = FakeExecution(pending, _parse_answers(answers), check_count(version, "version"))
    handler = RunContext(RunInfo("test-run", "test"), Flag(), key="test-key", job_id="test-job")
    patches.install()
    routine = FakeRoutine(execution, "test-key")
    with use_context(handler, None), setting(FAKE_ROUTINE, routine), setting(patches.IN_FAKE_JOB, True):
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
