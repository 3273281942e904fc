"""You can test a tool, a step or a failure hook without a cluster.

`runstate.testing.job` runs a block as if it were the handler of a durable job, with the answers and messages that you
give it. `runstate.testing.failure` creates the argument of a hook.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any, Literal

from runstate._core.identity.keys import check_name
from runstate._core.runtime.signals import Flag
from runstate._core.values.codec import MESSAGE_DATA, PLAIN
from runstate._core.work.call_tracking import setting
from runstate._core.work.context import RunContext, RunInfo, use_context
from runstate._core.work.deliveries import format_error
from runstate.config.units import check_count
from runstate.durable.fake_routine import FAKE_ROUTINE, FakeExecution, FakeJob, FakeRoutine
from runstate.errors import ConfigError
from runstate.queues.failures import Failure
from runstate.queues.jobs.job_steps import JobStep, StepContent
from runstate.runs import patches

REASONS = {"failed": "RuntimeError: a made-up failure", "cancelled": "cancelled", "expired": "deadline"}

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


def failure[I](
    input: I,
    *,
    state: Literal["failed", "cancelled", "expired"] = "failed",
    reason: str | None = None,
    budget: str | None = None,
    tags: Mapping[str, str] | None = None,
    steps: Sequence[str | tuple[str, Any]] = (),
) -> Failure[I]:
    """Return a `Failure` to call a hook with. Inside `job()`, that needs no server.

    Args:
        input: The input of the job that has ended.
        state: How it has ended.
        reason: Its error or reason. By default, it is a typical one for the state.
        budget: The budget that has refused it.
        tags: The tags of its run.
        steps: Its steps in the order in which they ran: a name with a result for one that has succeeded, or only a
            name for one that was cut off. An exception as the result makes a step that has failed, and the last of
            those is the failure's `step`. Their keys are `"test-step-1"`, `"test-step-2"` and so on.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        with runstate.testing.job():
            apologize(runstate.testing.failure(order, steps=[("reserve", "seat 7"), "charge"]))
    """
    if state not in REASONS:
        raise ConfigError(f"state: must be 'failed', 'cancelled' or 'expired', not {state!r:.80}")
    if not isinstance(steps, (list, tuple)):
        raise ConfigError(f"steps: must be a list, such as [('reserve', 'seat 7'), 'charge'], not {steps!r:.80}")
    made = [_step(number, step) for number, step in enumerate(steps, 1)][::-1]
    cause = next((each.name for each in made if each.state == state == "failed"), None)
    return Failure("test-failed-job", state, reason or REASONS[state], budget, input, dict(tags or {}), made, cause)


def _step(number: int, step: str | tuple[str, Any]) -> JobStep:
    is_cut_off = isinstance(step, str)
    if not is_cut_off and not (isinstance(step, (list, tuple)) and len(step) == 2):
        raise ConfigError(f"steps: each must be a name, or a pair of a name and a result, not {step!r:.80}")
    name, result = (step, None) if isinstance(step, str) else step
    error = format_error(result) if isinstance(result, Exception) else None
    return JobStep(
        number=number,
        kind="step",
        name=check_name(name, "step"),
        state="started" if is_cut_off else "failed" if error else "succeeded",
        parent=None,
        at=datetime.now(UTC),
        seconds=None if is_cut_off else 0.0,
        input_tokens=None,
        output_tokens=None,
        cost=None,
        content=StepContent(error=error) if error else StepContent(result=PLAIN.encode(result)),
        key=f"test-step-{number}",
    )
