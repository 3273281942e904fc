"""The retry policy of a queue: the delay between attempts, the time limit of each, and which errors are final."""

from __future__ import annotations

import builtins
import math
import random
from dataclasses import dataclass
from typing import Any

from runstate._core.work.verdicts import parse_delay
from runstate.config.units import Duration, parse_duration
from runstate.errors import ConfigError

ErrorTypes = type[Exception] | tuple[type[Exception], ...]


class Backoff:
    """Exponential backoff between the attempts of a job.

    Args:
        initial: The delay after the first failed attempt.
        factor: The multiplier for each further attempt. Use 1 for a constant delay.
        max: The longest delay. Defaults to 5 minutes, or to `initial` if that is longer.
        jitter: Shorten each delay by a random amount of up to half, so that jobs which failed together retry at
            different times.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        @runstate.queue("crawl", attempts=10, backoff=runstate.Backoff("5s", factor=3, max="10m"))
        def crawl(url: str) -> str: ...
    """

    def __init__(
        self, initial: Duration = "1s", *, factor: float = 2, max: Duration | None = None, jitter: bool = True
    ) -> None:
        if isinstance(factor, bool) or not isinstance(factor, (int, float)) or not 1 <= factor < math.inf:
            raise ConfigError(f"backoff: factor= must be a number of at least 1, not {factor!r:.80}")
        self._initial = parse_delay(initial, "backoff")
        self._max = builtins.max(self._initial, 300.0) if max is None else parse_delay(max, "backoff: max")
        if self._max < self._initial:
            raise ConfigError(f"backoff: max={max!r} is shorter than the initial delay {initial!r}; raise max=")
        self._factor = float(factor)
        self._jitter = jitter

    def delay(self, attempt: int) -> float:
        """Return the seconds to wait after the failed attempt with this number, starting at 1."""
        try:
            seconds = min(self._initial * self._factor ** (attempt - 1), self._max)
        except OverflowError:
            seconds = self._max if self._initial else 0.0
        return seconds * random.uniform(0.5, 1.0) if self._jitter else seconds

    def __repr__(self) -> str:
        return f"Backoff({self._initial:g}, factor={self._factor:g}, max={self._max:g}, jitter={self._jitter})"


def delay_fields(seconds: float) -> dict[str, int]:
    """Return the request field for a delay."""
    return {"delayMs": math.ceil(seconds * 1000)}


DEFAULT_BACKOFF = Backoff()


def parse_backoff(backoff: Backoff | Duration | None) -> Backoff | None:
    """Return a `backoff=` argument, in which a duration is the first delay. Raises ConfigError."""
    return backoff if backoff is None or isinstance(backoff, Backoff) else Backoff(backoff)


@dataclass(frozen=True)
class RetryPolicy:
    """The validated `backoff=`, `timeout=` and `non_retryable=` arguments of `queue`. Workers apply them."""

    backoff: Backoff | None = None
    timeout_seconds: float | None = None
    non_retryable: tuple[type[Exception], ...] = ()

    @classmethod
    def from_arguments(
        cls, backoff: Backoff | Duration | None, timeout: Duration | None, non_retryable: ErrorTypes | None
    ) -> RetryPolicy:
        """Validate the arguments of `Runstate.queue`. Raises ConfigError."""
        seconds = None if timeout is None else parse_duration(timeout, "timeout")
        if seconds == 0:
            raise ConfigError("timeout: must be more than 0; omit it for no time limit")
        given: Any = () if non_retryable is None else non_retryable
        types = tuple(given) if isinstance(given, (tuple, list)) else (given,)
        if not all(isinstance(each, type) and issubclass(each, Exception) for each in types):
            raise ConfigError(f"non_retryable: must be an exception class or a tuple of them, not {given!r:.80}")
        return cls(parse_backoff(backoff), seconds, types)

    def delay_seconds(self, attempt: int, *, queue_has_delay: bool) -> float | None:
        """Return the delay after a failed attempt, or None to use the queue's `retry_delay_seconds`."""
        if self.backoff is None and queue_has_delay:
            return None
        return (self.backoff or DEFAULT_BACKOFF).delay(attempt)
