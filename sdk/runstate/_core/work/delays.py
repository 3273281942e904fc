"""The delays of jobs, and the exception with which a handler asks for one."""

from __future__ import annotations

from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError

DELAY_SECONDS_MAX = 365 * 86_400  # the cluster's limit


def parse_delay(value: Duration, what: str) -> float:
    """Return a delay in seconds. Raises ConfigError if it is invalid or longer than the cluster accepts."""
    seconds = parse_duration(value, what)
    if seconds > DELAY_SECONDS_MAX:
        raise ConfigError(f"{what}: must be at most 365 days, not {value!r:.80}")
    return seconds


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
