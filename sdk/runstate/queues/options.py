"""The validated options of a queue: those that travel with each job, and the retry policy of its workers."""

from __future__ import annotations

import builtins
import json
import math
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any
from uuid import UUID

from runstate._core.identity.keys import NAME_CHARACTERS, work_key
from runstate._core.resources.lookup import Key
from runstate._core.transport.encoding import drop_none
from runstate._core.values import payloads
from runstate._core.work.verdicts import parse_delay
from runstate.config.units import Duration, check_count, parse_duration
from runstate.errors import ConfigError

LABEL_CHARACTERS = 120
PER_PARTITION_MAX = 1_000_000

ErrorTypes = type[Exception] | tuple[type[Exception], ...]


@dataclass(frozen=True)
class JobOptions:
    """The options that travel with each job. `ttl` is in milliseconds.

    A worker also stores them with the queue. The cluster then completes or refuses the jobs of a producer without the
    handler.
    """

    key: Callable[[Any], str] | None
    label: Callable[[Any], str] | None
    ttl: int | None
    partition: Callable[[Any], Key] | None
    per_partition: int | None

    def __post_init__(self) -> None:
        if self.partition is not None and not callable(self.partition):
            raise ConfigError(f"partition: must be a function of the job's input, not {self.partition!r:.80}")
        if self.per_partition is not None:
            if self.partition is None:
                raise ConfigError("per_partition: needs partition=, a function that returns the partition of an input")
            check_count(self.per_partition, "per_partition", 1, PER_PARTITION_MAX)

    def keyed_by(self, *, is_agent: bool) -> str:
        """Return where the key of a job comes from, unless its `send` names it."""
        if self.key is not None:
            return "CALLER"
        return "SEND" if is_agent and self.ttl is None else "INPUT"

    def to_wire(self, *, is_agent: bool) -> dict[str, Any]:
        """Return the body of the request that stores them."""
        return drop_none(
            keyedBy=self.keyed_by(is_agent=is_agent),
            partitioned=self.partition is not None,
            ttlMs=self.ttl,
            perPartition=self.per_partition,
        )

    def key_of(self, queue_name: str, input: Any, data: Any) -> str:
        """Return the key of an input, whose JSON form is `data`. Raises ConfigError."""
        return work_key(queue_name, [data if self.key is None else input], self.key)

    def fields_of(self, input: Any, data: Any, packed: Any) -> dict[str, Any]:
        """Return the request fields that depend on a job's input, apart from its key. Raises ConfigError."""
        fields = drop_none(label=self._label_of(input, data, packed))
        return fields if self.partition is None else fields | self.partition_fields(self.partition(input))

    def _label_of(self, input: Any, data: Any, packed: Any) -> str | None:
        """Return None if the cluster can derive the label from the input that it receives."""
        if self.label is not None:
            label = self.label(input)
            if not isinstance(label, str) or not label:
                raise ConfigError(f"label: must return a non-empty string, not {label!r:.80}")
        elif payloads.is_reference(packed):
            label = json.dumps(data)
        else:
            return None
        return label if len(label) <= LABEL_CHARACTERS else f"{label[: LABEL_CHARACTERS - 3]}..."

    def partition_fields(self, name: object) -> dict[str, Any]:
        """Return the request fields of a job in this partition. Raises ConfigError."""
        name = name.value if isinstance(name, Enum) else name
        if isinstance(name, (int, UUID)) and not isinstance(name, bool):
            name = str(name)
        if not isinstance(name, str) or not 1 <= len(name) <= NAME_CHARACTERS:
            raise ConfigError(
                f"partition: must return an integer, a UUID or a string of 1 to {NAME_CHARACTERS} characters, "
                f"not {name!r:.80}"
            )
        return drop_none(partition=name, perPartition=self.per_partition)

    def name_in_log(self, job: Mapping[str, Any]) -> str:
        """Return a job's label, or its key if the label may be a preview of an input that `label` should hide."""
        may_be_preview = "label" in job.get("omitted", ()) or payloads.is_reference(job["payload"])
        return str(job["taskKey"] if self.label is not None and may_be_preview else job.get("label", job["taskKey"]))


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


def delay_fields(seconds: float) -> dict[str, int]:
    """Return the request field for a delay."""
    return {"delayMs": math.ceil(seconds * 1000)}
