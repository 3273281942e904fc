"""Declare a verb's quota, pool, budget or queue, and explain differences in the verb's own arguments and units.

A declaration creates the resource or checks its settings. If an update has replaced the declared values, the program
keeps running under the cluster's, with one warning. Values that the resource never had are a conflict. Declarations
run on the private loop.
"""

from __future__ import annotations

import json
import math
import os
import shlex
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from runstate._core.resources.lookup import Resource, get_by_name, put_by_name, with_current
from runstate._core.resources.resource_settings import NOUNS, is_below_soft_limit, patch, reworded
from runstate._core.runtime.reporting import report, report_once
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate.config.units import Duration, check_count, parse_duration
from runstate.errors import AuthError, ConfigError, ConflictError, NotFoundError

AGENT_ATTEMPTS = 10  # with the default backoff, they outlast an outage of at least four minutes
LEASE_SECONDS = (5, 600)
TTL_SECONDS_MAX = 365 * 86_400
_SETUP_ARGUMENTS = {"allowances": "limits", "permits": "slots", "budgets": "budgets", "mailboxes": "queues"}
_IMMUTABLE_FIELDS = ("currency", "scale", "perRun", "byTag")
_WINDOWS = {1: "second", 60: "minute", 3600: "hour", 86_400: "day"}

# The latest declaration of each limit that a client's verbs and meters still have, by kind and name.
_in_code: WeakKeyDictionary[Space, WeakValueDictionary[tuple[str, str], Declaration]] = WeakKeyDictionary()


class Declaration:
    """The settings with which a verb declares a resource. Only a client's first declaration of them is sent."""

    def __init__(self, kind: str, name: str, settings: Mapping[str, Any]) -> None:
        self._arguments = kind, name, settings
        self._key = kind, name, json.dumps(settings, sort_keys=True)

    def check_at_serve(self, space: Space) -> None:
        """Make a worker of this client check the declaration before it takes a job. Sends no request."""
        kind, name, settings = self._arguments
        if settings:
            _in_code.setdefault(space, WeakValueDictionary())[kind, name] = self

    def cached(self, space: Space) -> Resource | None:
        """Return the resource if the client has declared it. It may have been deleted since."""
        found: Resource | None = space.session.cache.peek((space.id, *self._key))
        return found

    async def resolve(self, space: Space) -> Resource:
        """Return the cached resource, or else call `declare_now`."""
        return self.cached(space) or await space.cached(self._key, lambda: declare_now(space, *self._arguments))

    async def use[T](self, space: Space, call: Callable[[Resource], Awaitable[T]]) -> T:
        """Call `call` with the resource. If that has been deleted, declare it again and repeat the call."""
        return await with_current(space, lambda: self.resolve(space), call)


async def declare(space: Space, kind: str, name: str, settings: Mapping[str, Any]) -> Resource:
    """Like `declare_now`, but send only a client's first declaration of these settings."""
    return await Declaration(kind, name, settings).resolve(space)


async def check_declarations(space: Space) -> None:
    """Raise ConflictError if a limit in the client's code differs from the stored one. Creates nothing."""
    for (kind, name), declaration in _in_code.get(space, WeakValueDictionary()).copy().items():
        if declaration.cached(space) is None:
            with suppress(NotFoundError):
                await get_by_name(space, kind, name)
                await declaration.resolve(space)


async def declare_agent_attempts(space: Space, name: str) -> None:
    """Give an agent's queue `AGENT_ATTEMPTS`, unless it has been given another number."""

    async def send() -> None:
        try:
            await put_by_name(space, "mailboxes", name, {"maxAttempts": AGENT_ATTEMPTS})
        except ConflictError:
            pass
        except AuthError:  # a conflict takes precedence, so the queue has no number
            report(
                f"agent {name!r} has fewer than its {AGENT_ATTEMPTS} attempts, because this API key may not configure "
                f"queues. Call `runstate.setup(queues={ {name: {'attempts': AGENT_ATTEMPTS}}!r})` with a key that may."
            )

    await space.cached(("mailboxes", name, "agent"), send)


async def declare_now(space: Space, kind: str, name: str, settings: Mapping[str, Any]) -> Resource:
    """Create or look up a resource, and return its current settings.

    If an update has replaced declared values, the result lists their request fields under `replaced`.

    Raises:
        NotFoundError: The resource does not exist, and `settings` is empty.
        ConflictError: The resource exists and never had these settings.
    """
    try:
        return await put_by_name(space, kind, name, settings)
    except ConflictError as error:
        if "differs" not in error.details:
            raise
        conflict = error
    earlier = conflict.details.get("earlier")
    found = await put_by_name(space, kind, name, {**settings, "acceptEarlier": True} if earlier else {})
    difference = await _compare(space, kind, found, settings)
    if not difference.arguments:  # another process has just set these values
        return await put_by_name(space, kind, name, settings)
    if not earlier:
        raise reworded(conflict, difference.conflict())
    report_once(difference.warning(), ("outdated", os.getpid(), space.session.config.base_url, space.id, found["id"]))
    return {**found, "replaced": conflict.details["differs"]}


async def declare_or_update(space: Space, kind: str, name: str, settings: Mapping[str, Any]) -> Resource:
    """Create a resource, or give the existing one these settings. Concurrent calls with equal settings change it once.

    Raises:
        NotFoundError: The resource does not exist, and `settings` is empty.
        ConflictError: An immutable setting differs, or a budget's limit would not cover its spending.
    """
    try:
        return await put_by_name(space, kind, name, settings)
    except ConflictError as error:
        if "differs" not in error.details:
            raise
        conflict = error
    found = await put_by_name(space, kind, name, {})
    if kind == "budgets" and (difference := await _compare(space, kind, found, settings)).immutable:
        raise reworded(conflict, difference.conflict())
    changes = {field: value for field, value in settings.items() if field not in _IMMUTABLE_FIELDS}
    return await patch(space, kind, found, changes)


@dataclass(frozen=True)
class _Difference:
    """The current and the declared settings of a resource, both as arguments of its verb.

    `also` has the arguments that an update to the declared settings needs besides them.
    """

    kind: str
    name: str
    current: Mapping[str, Any]
    declared: Mapping[str, Any]
    also: Mapping[str, Any]

    @property
    def arguments(self) -> list[str]:
        """The names of the declared arguments that differ."""
        return [argument for argument, value in self.declared.items() if value != self.current.get(argument)]

    @property
    def immutable(self) -> str | None:
        """Names the differing settings that no update can change, if there are any."""
        if "currency" in self.arguments or "scale" in self.arguments:
            return "currency and scale"
        per_run = "per" in self.arguments and "run" in (self.current["per"], self.declared["per"])
        return "per='run' and by=" if per_run or "by" in self.arguments else None

    def warning(self) -> str:
        return (
            f"{NOUNS[self.kind]} {self.name!r} was updated to {self._format(self.current)}, but this program declares "
            f"{self._format(self.declared)}. The updated settings apply. Change the program to match them."
        )

    def conflict(self) -> str:
        return (
            f"{NOUNS[self.kind]} {self.name!r} already exists with {self._format(self.current)}, "
            f"not {self._format(self.declared)}. {self._remedy()}"
        )

    def _format(self, values: Mapping[str, Any]) -> str:
        return " and ".join(f"{argument}={values.get(argument)!r}" for argument in self.arguments)

    def _remedy(self) -> str:
        name = shlex.quote(self.name)
        if self.immutable:
            return (
                f"A budget's {self.immutable} cannot be changed. Declare the existing values, use another name, or "
                f"delete the budget and its record of spending with `runstate limits delete {name} --kind budget`."
            )
        wanted = {**self.declared, **self.also}
        call = f"`runstate.setup({_SETUP_ARGUMENTS[self.kind]}={ {self.name: wanted}!r}, update=True)`"
        if self.kind == "mailboxes" or "mode" in self.arguments:
            return f"To change it, call {call}."
        flags = " ".join(f"--{each.replace('_', '-')} {wanted[each]}" for each in (*self.arguments, *self.also))
        return f"To change it, call {call} or run `runstate limits set {name} {flags}`."


async def _compare(space: Space, kind: str, found: Resource, settings: Mapping[str, Any]) -> _Difference:
    current, declared = await _as_arguments(space, found), await _as_arguments(space, settings)
    also = {"warn_at": 0} if is_below_soft_limit(found, settings) else {}
    return _Difference(kind, found["name"], current, declared, also)


async def _as_arguments(space: Space, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the settings in a request or response to the arguments of a verb."""
    if "unitsLimit" in fields:
        seconds = fields["windowSeconds"]
        return drop_none(max=fields["unitsLimit"], per=_WINDOWS.get(seconds, f"{seconds}s"), mode=fields.get("mode"))
    if "units" in fields:
        return {"max": fields["units"]}
    if "limitMinor" in fields:
        return _budget_arguments(fields)
    arguments = {"attempts": fields["maxAttempts"]} if "maxAttempts" in fields else {}
    if "onFailure" in fields:
        arguments["on_failure"] = fields["onFailure"].lower()
    if "requirements" in fields:
        needs = fields["requirements"] or {}
        arguments["slots"] = _only([_units(needed) for needed in needs.get("pools", ())])
        arguments["limit"] = _only([_units(needed) for needed in needs.get("quotas", ())])
        arguments["budget"] = _only([await _reserve(space, needed) for needed in needs.get("budgets", ())])
    return arguments


def _budget_arguments(fields: Mapping[str, Any]) -> dict[str, Any]:
    unit = money.minor_unit(fields["scale"])
    return drop_none(
        limit=_amount(int(fields["limitMinor"]) * unit),
        per="run" if fields.get("perRun") else fields.get("resetEvery", "").lower() or None,
        by=fields.get("byTag"),
        warn_at=_amount(int(fields["softLimitMinor"] or 0) * unit) if "softLimitMinor" in fields else None,
        currency=fields["currency"],
        scale=fields["scale"],
    )


def _amount(amount: int) -> int | str:
    text = money.text(amount)
    return int(text) if text.isdigit() else text


def _units(needed: Mapping[str, Any]) -> str | dict[str, Any]:
    return str(needed["name"]) if needed["units"] == 1 else dict(needed)


async def _reserve(space: Space, needed: Mapping[str, Any]) -> dict[str, Any]:
    scale = (await get_by_name(space, "budgets", needed["name"]))["scale"]
    return {"name": needed["name"], "reserve": _amount(money.required_reserve(needed, scale))}


def _only(values: list[Any]) -> Any:
    """Return None, the only value, or the whole list if another client declared several."""
    return values if len(values) > 1 else next(iter(values), None)


def check_attempts(attempts: int) -> int:
    """Return a verb's `attempts` argument. Raises ConfigError."""
    return check_count(attempts, "attempts", 1, 100)


def lease_seconds(lease: Duration | None) -> int | None:
    """Convert a verb's `lease` argument to whole seconds, clamped to `LEASE_SECONDS`."""
    low, high = LEASE_SECONDS
    return None if lease is None else min(max(round(parse_duration(lease, "lease")), low), high)


def parse_ttl_ms(ttl: Duration | None) -> int | None:
    """Convert a verb's `ttl` argument to milliseconds. Raises ConfigError."""
    if ttl is None:
        return None
    seconds = parse_duration(ttl, "ttl")
    if seconds > TTL_SECONDS_MAX:
        raise ConfigError(f"ttl: must be at most 365 days, not {ttl!r:.80}")
    return math.ceil(seconds * 1000)
