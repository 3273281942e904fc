"""The `setup` verb: declare a space's quotas, pools and budgets in one place."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from runstate._runtime.loop import run_async, run_sync
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.units import Amount, Per
from runstate.verbs.budget import declared_budget_settings
from runstate.verbs.capacity import pool_settings, quota_settings
from runstate.verbs.declarations import declare
from runstate.verbs.runs import Verbs

Settings = Mapping[str, Mapping[str, Any]]  # by resource name


def limits(max: int | None = None, per: Per | None = None) -> dict[str, Any]:
    """Return the request fields for one entry of `limits=`."""
    return quota_settings(max, per)


def slots(max: int | None = None) -> dict[str, Any]:
    """Return the request fields for one entry of `slots=`."""
    return pool_settings(max)


def budgets(limit: Amount | None = None, currency: str | None = None, scale: int | None = None) -> dict[str, Any]:
    """Return the request fields for one entry of `budgets=`."""
    return declared_budget_settings(limit, currency, scale)


KINDS: Mapping[str, tuple[str, Callable[..., dict[str, Any]]]] = {
    "limits": ("allowances", limits),
    "slots": ("permits", slots),
    "budgets": ("budgets", budgets),
}


def _parse_declarations(groups: Mapping[str, Settings | None]) -> list[tuple[str, str, dict[str, Any]]]:
    """Return the URL segment, name and request fields of each resource. Raises a ConfigError that names it."""
    declarations = []
    for group, resources in groups.items():
        kind, read = KINDS[group]
        for name, settings in (resources or {}).items():
            check_name(name, group)
            try:
                declarations.append((kind, name, read(**settings)))
            except (TypeError, ConfigError) as error:
                raise ConfigError(f"{group}[{name!r}]: {error}") from error
    return declarations


class SetupVerbs(Verbs):
    """Mixin that adds `setup` to `Runstate`."""

    def setup(
        self, *, limits: Settings | None = None, slots: Settings | None = None, budgets: Settings | None = None
    ) -> None:
        """Create the quotas, pools and budgets that do not exist, and check the settings of those that do.

        An existing resource is never changed, and no units or money are consumed. Empty settings (`{}`) only check that
        the resource exists.

        Args:
            limits: Maps each quota's name to its `max` and `per`, as in `limit`.
            slots: Maps each pool's name to its `max`, as in `slots`.
            budgets: Maps each budget's name to its `limit`, `currency` and `scale`, as in `budget`.

        Raises:
            ConfigError: A setting is invalid. No request was sent.
            ConflictError: A resource exists with different settings.
            NotFoundError: A resource with empty settings does not exist.

        Example:
            runstate.setup(
                limits={"search": {"max": 60, "per": "minute"}},
                slots={"browser": {"max": 5}},
                budgets={"llm": {"limit": 50, "currency": "USD"}},
            )
        """
        run_sync(self._declare({"limits": limits, "slots": slots, "budgets": budgets}))

    async def asetup(
        self, *, limits: Settings | None = None, slots: Settings | None = None, budgets: Settings | None = None
    ) -> None:
        """Async version of `setup`."""
        await run_async(self._declare({"limits": limits, "slots": slots, "budgets": budgets}))

    async def _declare(self, groups: Mapping[str, Settings | None]) -> None:
        space = self._run.space
        await asyncio.gather(
            *[declare(space, kind, name, settings) for kind, name, settings in _parse_declarations(groups)]
        )
