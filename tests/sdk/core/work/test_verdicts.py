"""What an error costs. The TypeScript SDK is tested against the same table."""

from contextlib import suppress

import pytest

import runstate
from runstate._core.work import call_tracking
from runstate._core.work.job_context import parse_end
from runstate._core.work.verdicts import classify
from tests.sdk.support.fixtures import cases

ERRORS = dict(cases("failures", "errors"))


class ListedError(Exception):
    pass


def build(name):
    described = ERRORS[name]
    if "members" in described:
        return ExceptionGroup("several", [build(member) for member in described["members"]])
    special = {
        "Error": lambda: RuntimeError(described.get("message", "failed")),
        "Listed": ListedError,
        "RetryLater": lambda: runstate.RetryLater(described.get("seconds", "3d")),
        "OnceFailedError": lambda: runstate.OnceFailedError("failed", 3),
    }.get(described["class"])
    error = special() if special else getattr(runstate, described["class"])("failed", details=described.get("details"))
    error.__cause__ = build(described["cause"]) if "cause" in described else None
    error.fixture_name = name
    return error


@pytest.mark.parametrize(("name", "circumstances", "job", "once", "cause"), cases("failures", "verdicts"))
def test_verdict(name, circumstances, job, once, cause):
    error = build(name)
    if "unstarted" in circumstances:
        with suppress(Exception), call_tracking.PREPARING:
            raise error
    options = {each: each in circumstances for each in ("unstorable", "shared", "retried", "durable")}
    verdict = classify(error, non_retryable=(ListedError,), **options)
    assert (verdict.job, verdict.once, verdict.cause) == (job, once, cause)


@pytest.mark.parametrize(("name", "blamed"), cases("failures", "blamed"))
def test_error_that_decides_is_reported(name, blamed):
    assert classify(build(name), non_retryable=(ListedError,)).blamed.fixture_name == blamed


@pytest.mark.parametrize(("kind", "text", "reason"), cases("failures", "ends"))
def test_text_of_a_lost_lease_says_why_the_attempt_has_ended(kind, text, reason):
    assert parse_end(getattr(runstate, kind)(text))[0].name == reason


def test_cap_that_is_wrapped_without_from_is_named_but_keeps_the_attempts_of_the_job():
    error = RuntimeError("the provider's client failed")
    error.__context__ = build("cap")
    verdict = classify(error)
    assert (verdict.job, verdict.once, verdict.blamed, verdict.cause["key"]) == ("retry", "release", error, "acme")
