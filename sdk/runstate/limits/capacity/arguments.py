"""The arguments that `limit` and `slots` share."""

from __future__ import annotations

from collections.abc import Callable

from runstate._operations.lookup import Key
from runstate._operations.overdue_leases import DefaultTimeout
from runstate.units import Duration, parse_duration

Units = int | Callable[..., int]
CallKey = Key | Callable[..., Key]

TIMEOUT_MS = DefaultTimeout(60_000)


def timeout_ms(timeout: Duration | None) -> float:
    """Convert a `timeout` argument. Raises ConfigError."""
    return TIMEOUT_MS if timeout is None else 1000 * parse_duration(timeout, "timeout")
