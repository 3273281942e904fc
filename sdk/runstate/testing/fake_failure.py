"""A made-up `Failure`, with which a unit test calls a failure hook. `runstate.testing` exports it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal, TypeVar

from runstate._core.identity.keys import check_name
from runstate._core.values.codec import PLAIN
from runstate._core.work.deliveries import format_error
from runstate.errors import ConfigError
from runstate.queues.failures import Failure
from runstate.queues.jobs.job_steps import JobStep, StepContent

I = TypeVar("I")  # noqa: E741

REASONS = {"failed": "RuntimeError: a made-up failure", "cancelled": "cancelled", "expired": "deadline"}


def failure(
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
