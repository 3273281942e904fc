"""One trouble that a person is told of, whoever finds it. What is found, and in which order, is in `attention`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal, TypeAlias

from msgspec import UNSET, UnsetType

from runstate_statemachine.diagnostics.waiters import HeldBy
from runstate_statemachine.schema.types import Response, time_text

Kind: TypeAlias = Literal[
    "DISK", "NODE", "STUCK", "LOST", "STARVED", "NO_WORKER", "BUDGET", "DEAD", "COOLDOWN", "BARRIER"
]
SECOND_MS = 1_000
MINUTE_MS = 60_000


class Lost(Response, frozen=True):
    """Something that somebody held. taken_by: who has taken it over since."""

    kind: str
    id: str
    name: str
    taken_by: str | UnsetType = UNSET


class Trouble(Response, frozen=True, kw_only=True):
    """severity: bad where work is lost or stands still for good, else warn. id: of what the kind is about: a task,
    message, waiter, mailbox, budget, quota, barrier or node; of a lost one the holder. since: absent where nobody
    knows. message: the whole in a sentence. The others are what the sentence is made of, where they apply.
    """

    kind: Kind
    severity: Literal["bad", "warn"]
    id: str
    name: str
    message: str
    since: str | UnsetType = UNSET
    scope_id: str | UnsetType = UNSET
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


@dataclass(frozen=True, slots=True)
class Finding:
    """A trouble that was found. It is put into words only if it is told, for there may be very many of one kind.

    since_ms: wall time, None where nobody knows.
    """

    kind: Kind
    since_ms: int | None
    id: str
    render: Callable[[], Trouble]


def optional_time(wall_ms: int | None) -> str | UnsetType:
    """A time as a trouble tells it."""
    return UNSET if wall_ms is None else time_text(wall_ms)


def pluralize(count: int, one: str, more: str = "") -> str:
    """A number with its noun."""
    return f"{count} {one if count == 1 else more or one + 's'}"


def format_duration(ms: int) -> str:
    """A length of time in words: the largest unit of which there is at least one."""
    for unit_ms, name in ((24 * 60 * MINUTE_MS, "day"), (60 * MINUTE_MS, "hour"), (MINUTE_MS, "minute")):
        if ms >= unit_ms:
            return pluralize(ms // unit_ms, name)
    return pluralize(max(0, ms) // SECOND_MS, "second")
