"""The arguments that `limit` and `slots` share."""

from __future__ import annotations

from collections.abc import Callable

from runstate._core.resources.lookup import Key
from runstate.config.units import Duration, parse_duration
from runstate.limits.overdue_leases import DefaultTimeout

Units = int | Callable[..., int]
CallKey = Key | Callable[..., Key]

TIMEOUT_MS = DefaultTimeout(60_000)


def timeout_ms(timeout: Duration | None) -> float:
    """Convert a `timeout` argument. Raises ConfigError."""
    return TIMEOUT_MS if timeout is None else 1000 * parse_duration(timeout, "timeout")
