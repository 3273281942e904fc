"""What the lines of each primitive do by themselves. The rules of all lines are in `lines`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from statemachine.context import Context, View


@dataclass(frozen=True, slots=True)
class Kind:
    """What the lines of one primitive do by themselves.

    moved(context, line): the first one of those who wait left without being served, or one for which something was set
    aside, so that the next one's turn may have come. It changes few records; what takes more is left to due work.
    kept: a waiter that ended leaves a record, unless its request stays open to hold what it waits for.
    told(view, line): what the line is for, as events say it.
    leased: whoever's turn has come holds the thing already, by a lease that it has yet to fetch.
    check(context, waiter): `line_probes.check`, for kinds that signal their waiters.
    """

    moved: Callable[[Context, str], None]
    kept: bool
    told: Callable[[View, str], dict[str, Any]]
    leased: bool
    check: Callable[[Context, Any], None]


KINDS: dict[str, Kind] = {}


def _never_signalled(context: Context, waiter: Any) -> None:
    raise AssertionError(f"{waiter.kind} signals its waiters, so it must declare `check`")


def declare(
    kind: str,
    moved: Callable[[Context, str], None],
    *,
    told: Callable[[View, str], dict[str, Any]],
    kept: bool = False,
    leased: bool = False,
    check: Callable[[Context, Any], None] = _never_signalled,
) -> None:
    """Declare the lines of a primitive, beside its tables."""
    assert kind not in KINDS, kind
    KINDS[kind] = Kind(moved, kept, told, leased, check)
