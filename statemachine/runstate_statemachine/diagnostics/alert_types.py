"""Alert types and helpers that format alert messages. The HTTP API calls an alert a `Trouble`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.diagnostics.waiters import HeldBy
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.schema.types import Response, time_text

Kind: TypeAlias = Literal[
    "DISK",
    "MEMORY",
    "NODE",
    "STORAGE",
    "RETENTION",
    "FAILED",
    "DECLINED",
    "STUCK",
    "LOST",
    "STARVED",
    "NO_WORKER",
    "BUDGET",
    "DEAD",
    "COOLDOWN",
    "BARRIER",
]
SECOND_MS = 1_000
MINUTE_MS = 60_000


class Lost(Response, frozen=True):
    """A resource whose lease expired. `takenBy` is the holder that has since taken it over. A task has a `label`."""

    kind: str
    id: str
    name: str
    taken_by: str | UnsetType = UNSET
    label: str | UnsetType = UNSET


class Trouble(Response, frozen=True, kw_only=True):
    """An active alert.

    `severity` is `bad` if work has failed, is stuck or was lost and not taken over, and otherwise `warn`.
    `id` identifies the affected task, message, waiter, queue, budget, quota, barrier, space or node; for LOST it is
    the holder.
    `message` describes the alert for people.
    `since` is absent if the start time is unknown. For FAILED, it is when the task in `label` and `reason` failed.
    For the keys of a pool or quota, the alert describes the oldest case, and `count` is the number of keys.
    The other fields give the details in machine-readable form, and are present where they apply.
    """

    kind: Kind
    severity: Literal["bad", "warn"]
    id: str
    name: str
    message: str
    since: str | UnsetType = UNSET
    scope_id: str | UnsetType = UNSET
    label: str | UnsetType = UNSET
    holder: str | UnsetType = UNSET
    attempt: int | UnsetType = UNSET
    max_attempts: int | UnsetType = UNSET
    usual_ms: int | UnsetType = UNSET
    lost: list[Lost] | UnsetType = UNSET
    count: int | UnsetType = UNSET
    waiting: int | UnsetType = UNSET
    units: int | UnsetType = UNSET
    free: int | UnsetType = UNSET
    held_by: list[HeldBy] | UnsetType = UNSET
    until: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    currency: str | UnsetType = UNSET
    scale: int | UnsetType = UNSET
    limit_minor: str | UnsetType = UNSET
    spent_minor: str | UnsetType = UNSET
    reserved_minor: str | UnsetType = UNSET
    limit: str | UnsetType = UNSET
    spent: str | UnsetType = UNSET
    reserved: str | UnsetType = UNSET
    arrived: int | UnsetType = UNSET
    target: int | UnsetType = UNSET
    missing_format: int | UnsetType = UNSET
    builds: list[str] | UnsetType = UNSET


@dataclass(frozen=True, slots=True)
class Finding:
    """A detected alert. There can be very many, so `render` builds the `Trouble` only for those that are returned.

    `since_ms` is the wall time at which the condition began, or None if that is unknown.
    """

    kind: Kind
    since_ms: int | None
    id: str
    render: Callable[[], Trouble]


def optional_time(wall_ms: int | None) -> str | UnsetType:
    """Format a wall time for an optional response field."""
    return UNSET if wall_ms is None else time_text(wall_ms)


def format_duration(ms: int) -> str:
    """Format a duration in its largest whole unit, such as "3 minutes"."""
    for unit_ms, name in ((24 * 60 * MINUTE_MS, "day"), (60 * MINUTE_MS, "hour"), (MINUTE_MS, "minute")):
        if ms >= unit_ms:
            return pluralize(ms // unit_ms, name)
    return pluralize(max(0, ms) // SECOND_MS, "second")
