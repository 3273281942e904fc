"""The timing of a request's attempts, as `sdk/fixtures/retries.json` specifies it."""

import math

import pytest

from runstate._core.transport.retry_plan import Failure, RetryPlan
from tests.sdk.support.fixtures import cases


def failure_of(fields):
    return Failure(
        is_shed=fields.get("isShed", False),
        retry_after=fields["retryAfterMs"] / 1000 if "retryAfterMs" in fields else None,
        has_other_node=fields.get("hasOtherNode", False),
        has_timeout_response=fields.get("hasTimeoutResponse", False),
        is_hopeless=fields.get("isHopeless", False),
        adds_to_overload=fields.get("addsToOverload", False),
    )


@pytest.mark.parametrize("case", cases("retries", "requests"), ids=lambda case: case["name"])
def test_attempts_follow_the_fixture(case):
    request = case["request"]
    now_ms = 0
    plan = RetryPlan(
        0,
        within_seconds=request["withinMs"] / 1000,
        first_attempt_seconds=request.get("firstAttemptMs", 2500) / 1000,
        longest_attempt_seconds=request.get("longestAttemptMs", 10_000) / 1000,
        long_poll_seconds=request.get("longPollMs", 0) / 1000,
        busy_until=request.get("busyForMs", math.inf) / 1000,
        retries=request.get("retries"),
    )
    for attempt in case["attempts"]:
        limits = plan.begin_attempt(now_ms / 1000)
        assert [1000 * limits.timeout_seconds, 1000 * limits.poll_seconds, limits.queue_ms] == attempt["limits"]
        now_ms += attempt["tookMs"]
        decision = plan.decide(now_ms / 1000, failure_of(attempt.get("failure", {})), attempt.get("chance", 0))
        assert [decision.action, round(1000 * decision.pause_seconds)] == attempt["decision"]
        now_ms += attempt["decision"][1]
