"""Decide what an error costs a job and a `once` key. `sdk/fixtures/failures.json` specifies it for both SDKs.

A job is *returned* if a budget, limit or pool kept its handler from starting, or if the space is full. It then uses no
attempt, and its consumer pauses or, after a misconfiguration, ends.

An error keeps its meaning as the explicit cause of another, and as a member of a group. Frameworks wrap the errors of
tools, and task groups those of branches.

Errors that belong to the job itself use attempts, so that it cannot block its queue. That includes a shortage in its
own key of a split budget, because a pause would let one run or customer hold back all others. For the same reason, such
a shortage leaves no trace on a `once` key, which other customers may share.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal

from runstate import errors
from runstate._core.transport.encoding import drop_none
from runstate._core.work.call_tracking import never_started
from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError

_FINAL = "_final"  # the attribute with which `mark_final` marks an error
_DIFFERENCES = ("input_differs", "options_differ")  # between a send and what its key or its queue has stored
# How providers say that a request exceeds the context window, the size of a body, or a whole limit on tokens.
_OVERSIZED = re.compile(
    r"context_length_exceeded|request_too_large|maximum context (length|limit)|exceeds? (the )?context (window|limit)"
    r"|(prompt|input) is too long|exceeds the (available context size|maximum number of tokens allowed)"
    r"|longer than the model's context length|request too large for",
    re.IGNORECASE,
)

DELAY_SECONDS_MAX = 365 * 86_400  # the cluster's limit


@dataclass(frozen=True)
class Verdict:
    """What an error costs.

    Attributes:
        job: What happens to the job. Only "retry" and "fail" use an attempt.
        once: What happens to the `once` key. "release" uses no attempt and stores no error.
        blamed: The error to report. It has decided the verdict, and may be inside a wrapper or a group.
        cause: The budget's refusal as the cluster stores it, or None.
    """

    job: Literal["retry", "fail", "postpone", "return"]
    once: Literal["retry", "fail", "release"]
    blamed: BaseException
    cause: dict[str, Any] | None = None

    @property
    def is_failure(self) -> bool:
        """Whether the work failed, rather than has to wait."""
        return self.job in ("retry", "fail")


def classify(
    error: BaseException,
    *,
    non_retryable: tuple[type[Exception], ...] = (),
    unstorable: bool = False,
    shared: bool = False,
    retried: bool = False,
    durable: bool = False,
) -> Verdict:
    """Return the verdict on an error.

    Args:
        error: What the work raised.
        non_retryable: The queue's further final errors.
        unstorable: Whether the work has finished, and no retry could store its result.
        shared: Whether the `once` key is in another run than the request that calls it.
        retried: Whether the job has had an earlier attempt.
        durable: Whether the error has left the handler of a durable job.
    """
    if not isinstance(error, Exception):
        return Verdict("retry", "release", error)
    causes = errors.causes_of(error, implicit=False)
    delays = [each for each in causes if isinstance(each, RetryLater)]
    postponed = {id(each) for delay in delays for each in errors.causes_of(delay, implicit=False)}
    failures = [each for each in causes if id(each) not in postponed]
    final = _find_final(failures, non_retryable)
    # A failure takes precedence over a delay in another branch, or it would stay unreported.
    roots = [each for each in failures if not errors.links_of(each, implicit=False)]
    if delays and not roots and final is None:
        return Verdict("postpone", "release", min(delays, key=lambda delay: delay.seconds))
    inner = _unwrap(error, implicit=False)
    if full := next((each for each in inner if each.details.get("spaceFull")), None):
        return Verdict("return", "release", full)
    # Some LLM clients wrap a refusal without `from`. An error in a fallback looks the same, so it keeps its attempts.
    refusal = _budget_refusal(inner)
    cause = _cause(refusal or _budget_refusal(_unwrap(error, implicit=True)))
    is_own = cause is not None and ("key" in cause or cause["exhausted"])
    stops_batch = refusal is not None and "stopsBatch" in refusal.details  # a returned job would hide the cap from it
    if never_started(error) and not (is_own or stops_batch) and _is_refusal(error):
        return Verdict("return", "release", error, cause)
    is_final = (
        unstorable
        or final is not None
        # Each further attempt would meet the same failure, for minutes at every level of a tree.
        or (durable and follows_failed_job(error))
        # Retries at a cap would keep the job's callers, and their worker slots, from serving other customers.
        or (refusal is not None and cause is not None and cause["exhausted"])
        # One retry can help, because it asks again for the reply that may have filled the context.
        or (retried and _is_oversized_request(error))
    )
    once: Literal["retry", "fail", "release"] = "retry"
    if never_started(error) or is_own or (shared and any(isinstance(each, errors.StoppedError) for each in failures)):
        once = "release"
    elif unstorable or any(isinstance(each, errors.NonRetryableError) for each in failures):
        once = "fail"
    member = next((each for each in failures if not isinstance(each, BaseExceptionGroup)), error)
    # These already quote their cause, and say what it has cost.
    is_summary = unstorable or isinstance(member, errors.OnceFailedError)
    blamed = refusal or (member if final is None or is_summary or isinstance(final, ExceptionGroup) else final)
    return Verdict("fail" if is_final else "retry", once, blamed, cause)


def _find_final(failures: list[BaseException], non_retryable: tuple[type[Exception], ...]) -> BaseException | None:
    """Return the outermost error that no retry can cure."""
    for each in failures:
        # A cycle of results recurs, unlike one that involves the timed waits for slots or claims.
        is_cycle = isinstance(each, errors.DeadlockError) and not isinstance(each, errors.TimeoutError)
        differs = isinstance(each, errors.ConflictError) and each.details.get("reason") in _DIFFERENCES
        if is_cycle or differs or isinstance(each, (errors.NonRetryableError, *non_retryable)):
            return each
    return next((each for each in failures if _FINAL in vars(each)), None)  # last, because a step marks its wrapper


def mark_final(error: Exception) -> Exception:
    """Make an error fail its job without a retry, whatever its class, and return it."""
    vars(error)[_FINAL] = True
    return error


def follows_failed_job(error: BaseException) -> bool:
    """Return whether an error is, or wraps, the failure of another job."""
    return bool(failed_job_ids(error))


def failed_job_ids(error: BaseException) -> set[str | None]:
    """Return the IDs of the jobs whose failures an error is or wraps. The failure of a gather has None."""
    return {each.job_id for each in _unwrap(error, implicit=False) if isinstance(each, errors.TaskFailedError)}


def is_temporary(refusal: errors.RunstateError) -> bool:
    """Return whether the error that returned a job can pass without a change to the worker."""
    shortages = (errors.BudgetExceededError, errors.RateLimitError, errors.TimeoutError)
    return isinstance(refusal, shortages) or errors.is_transient(refusal)


def _is_oversized_request(error: Exception) -> bool:
    """Clients and frameworks have their own classes of errors, but all quote the provider."""
    with suppress(Exception):  # from a faulty `__str__`
        texts = (f"{getattr(each, 'code', '')} {each}" for each in errors.causes_of(error, implicit=False))
        return any(map(_OVERSIZED.search, texts))
    return False


def _is_refusal(error: Exception) -> bool:
    if not isinstance(error, errors.RunstateError) or isinstance(error, errors.DeadlockError):
        return False
    misconfigured = isinstance(error, (errors.AuthError, errors.NotFoundError)) or "differs" in error.details
    return misconfigured or is_temporary(error)


def _unwrap(error: BaseException, *, implicit: bool) -> list[errors.RunstateError]:
    return [each for each in errors.causes_of(error, implicit=implicit) if isinstance(each, errors.RunstateError)]


def _budget_refusal(found: list[errors.RunstateError]) -> errors.RunstateError | None:
    """Return the first refusal of a spent key, or else of any key, or else of any budget."""
    refusals = [(each, cause) for each in found if (cause := _cause(each)) is not None]
    return max(refusals, key=lambda pair: (pair[1]["exhausted"], "key" in pair[1]))[0] if refusals else None


def _cause(error: errors.RunstateError | None) -> dict[str, Any] | None:
    if error is None:
        return None
    details = error.details
    if isinstance(error, errors.TaskFailedError):
        return dict(details) if "exhausted" in details else None
    untagged = isinstance(error, errors.ValidationError) and "tag" in details
    if not (untagged or isinstance(error, errors.BudgetExceededError) or details.get("kind") == "budget"):
        return None
    exhausted = untagged or bool(details.get("exhausted"))
    return drop_none(code=error.code, budget=details.get("name"), key=details.get("key"), exhausted=exhausted)


# ---------------------------------------------------------------------- delays


class RetryLater(Exception):
    """Raise this in a handler to pause its job for a while.

    The job frees its worker and uses no attempt. After the delay, or after `Job.wake`, the handler runs again from its
    start, so make the job durable or put finished work under `once`. A `once` function that raises it uses no attempt
    either.

    It also counts as the cause of another error, and in an exception group that has no other failure.

    Args:
        delay: How long to wait, in seconds or as a string such as `"3d"`. At most 365 days.

    Attributes:
        seconds: The delay in seconds.

    Raises:
        ConfigError: The delay is invalid.
    """

    def __init__(self, delay: Duration) -> None:
        self.seconds = parse_delay(delay, "RetryLater")
        super().__init__(delay)


def parse_delay(value: Duration, what: str) -> float:
    """Return a delay in seconds. Raises ConfigError if it is invalid or longer than the cluster accepts."""
    seconds = parse_duration(value, what)
    if seconds > DELAY_SECONDS_MAX:
        raise ConfigError(f"{what}: must be at most 365 days, not {value!r:.80}")
    return seconds
