"""The `setup` verb: declare or update a space's quotas, pools, budgets and queues in one place."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from runstate._core.identity.keys import check_name
from runstate._core.resources.declarations import check_attempts, declare_now, declare_or_update
from runstate._core.runtime.loop import run_async, run_sync
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate.config.units import Amount
from runstate.errors import ConfigError
from runstate.limits.budget_settings import parse_budget
from runstate.limits.limit import quota_settings
from runstate.limits.requirements import JobRequirements
from runstate.limits.slots import pool_settings
from runstate.runs.run import Verbs

REQUIREMENTS = ("slots", "limit", "budget")
HOOK_KINDS = ("notify", "undo", "none")

Settings = Mapping[str, Mapping[str, Any]]  # by resource name
Budgets = Mapping[str, Amount | Mapping[str, Any]]


class SetupVerbs(Verbs):
    """Mixin that adds `setup` to `Runstate`."""

    def setup(
        self,
        *,
        limits: Settings | None = None,
        slots: Settings | None = None,
        budgets: Budgets | None = None,
        queues: Settings | None = None,
        update: bool = False,
    ) -> None:
        """Create the quotas, pools, budgets and queues that do not exist, and check or update those that do.

        No units or money are consumed. Empty settings (`{}`) only check that a quota, pool or budget exists. Many
        processes can make the same call at once. If one resource fails, the others may still have been changed.

        Args:
            limits: Maps each quota's name to its `max`, `per` and `mode`, as in `limit`.
            slots: Maps each pool's name to its `max`, as in `slots`.
            budgets: Maps each budget's name to its `limit`, `per`, `by`, `warn_at`, `currency` and `scale`, as in
                `budget`. A plain amount means `{"limit": amount}`.
            queues: Maps each queue's name to its `attempts`, `slots`, `limit` and `budget`, as in `queue`. The last
                three are set together: if any is given, even as `None`, the queue requires only those given.
                `on_failure` is the kind of its failure hook: `"notify"`, `"undo"` or `"none"`.
            update: Whether to change existing resources to these settings, for all workers at once. Code that declares
                the earlier settings keeps running, with one warning.

        Raises:
            ConfigError: A setting is invalid, and no request was sent.
            ConflictError: Without `update`, a resource exists and never had these settings. With `update`, a budget's
                currency, scale, `by` or `per="run"` differs, or its limit would be below its `warn_at` or what is
                spent and reserved.
            NotFoundError: A resource that has empty settings, or that a queue requires, does not exist.

        Example:
            runstate.setup(
                limits={"search": {"max": 60, "per": "minute"}},
                slots={"browser": {"max": 5}},
                budgets={"llm": 50, "per-customer": {"limit": 5, "per": "month", "by": "customer"}},
                update=True,
            )
        """
        groups = {"limits": limits, "slots": slots, "budgets": budgets, "queues": queues}
        run_sync(_set_up(self._run.space, groups, update))

    async def asetup(
        self,
        *,
        limits: Settings | None = None,
        slots: Settings | None = None,
        budgets: Budgets | None = None,
        queues: Settings | None = None,
        update: bool = False,
    ) -> None:
        """Async version of `setup`."""
        groups = {"limits": limits, "slots": slots, "budgets": budgets, "queues": queues}
        await run_async(_set_up(self._run.space, groups, update))


async def _set_up(space: Space, groups: Mapping[str, Mapping[str, Any] | None], update: bool) -> None:
    resources = [
        *(("allowances", *each) for each in _parse("limits", groups["limits"], quota_settings).items()),
        *(("permits", *each) for each in _parse("slots", groups["slots"], pool_settings).items()),
        *(("budgets", name, parse_budget(each, what)) for name, each, what in _entries("budgets", groups["budgets"])),
    ]
    wanted_queues = _parse("queues", groups["queues"], _queue_settings)
    declare = declare_or_update if update else declare_now

    async def declare_queue(name: str) -> None:
        await declare(space, "mailboxes", name, await wanted_queues[name].to_wire(space))

    await _finish_all([declare(space, *resource) for resource in resources])
    await _finish_all([declare_queue(name) for name in wanted_queues])  # they may require those resources


async def _finish_all(calls: list[Awaitable[object]]) -> None:
    """Raise the first error only once all calls have ended, so that nothing changes after `setup` has returned."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome


def _parse[T](group: str, resources: Settings | None, read: Callable[..., T]) -> dict[str, T]:
    """Return the validated settings of each resource. Raises a ConfigError that names it."""
    parsed = {}
    for name, settings, what in _entries(group, resources):
        if not isinstance(settings, Mapping):
            raise ConfigError(f"{what}: must be a dict of settings, not {settings!r:.80}")
        try:
            parsed[name] = read(**settings)
        except TypeError as error:
            known = ", ".join(inspect.signature(read).parameters)
            cause = str(error).replace(read.__name__, group)  # Python names the function
            raise ConfigError(f"{what}: {cause}; use {known}, or a handle's `ensure` for others") from error
        except ConfigError as error:
            raise ConfigError(f"{what}: {error}") from error
    return parsed


def _entries(group: str, resources: Mapping[str, Any] | None) -> Iterator[tuple[str, Any, str]]:
    """Yield each resource's name, its settings, and how messages refer to it."""
    if resources is not None and not isinstance(resources, Mapping):
        raise ConfigError(f"{group}: must be a dict that maps each name to its settings, not {resources!r:.80}")
    for name, settings in (resources or {}).items():
        yield check_name(name, group), settings, f"{group}[{name!r}]"


@dataclass(frozen=True)
class _QueueSettings:
    """One entry of `queues=`. `requirements` is None if the entry does not mention them."""

    attempts: int | None
    requirements: JobRequirements | None
    on_failure: str | None

    async def to_wire(self, space: Space) -> dict[str, Any]:
        needs = None if self.requirements is None else await self.requirements.to_wire(space) or {}
        return drop_none(maxAttempts=self.attempts, requirements=needs, onFailure=self.on_failure)


def _queue_settings(attempts: int | None = None, on_failure: str | None = None, **required: Any) -> _QueueSettings:
    """Validate one entry of `queues=`."""
    if unknown := [key for key in required if key not in REQUIREMENTS]:
        raise ConfigError(
            f"{unknown[0]!r} is not a setting that the cluster stores; use attempts, slots, limit, budget or on_failure"
        )
    if on_failure not in (None, *HOOK_KINDS):
        raise ConfigError(f"on_failure: must be 'notify', 'undo' or 'none', not {on_failure!r:.80}")
    return _QueueSettings(
        None if attempts is None else check_attempts(attempts),
        JobRequirements.from_arguments(*map(required.get, REQUIREMENTS)) if required else None,
        None if on_failure is None else on_failure.upper(),
    )
