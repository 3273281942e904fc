"""`setup`: what verbs draw from is declared in one place, for a space at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from runstate._operations.lookup import get_by_name
from runstate._runtime.loop import run_async, run_sync
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.units import Amount, Per
from runstate.verbs.budget import declared_budget_settings
from runstate.verbs.capacity import pool_settings, quota_settings
from runstate.verbs.runs import Verbs

Settings = Mapping[str, Mapping[str, Any]]  # of each name


def limits(max: int | None = None, per: Per | None = None) -> dict[str, Any]:
    """Of a quota."""
    return quota_settings(max, per)


def slots(max: int | None = None) -> dict[str, Any]:
    """Of a pool."""
    return pool_settings(max)


def budgets(limit: Amount | None = None, currency: str | None = None, scale: int | None = None) -> dict[str, Any]:
    """Of a budget."""
    return declared_budget_settings(limit, currency, scale)


KINDS: Mapping[str, tuple[str, Callable[..., dict[str, Any]]]] = {
    "limits": ("allowances", limits),
    "slots": ("permits", slots),
    "budgets": ("budgets", budgets),
}


def _parse_declarations(groups: Mapping[str, Settings | None]) -> list[tuple[str, str, dict[str, Any]]]:
    """Kind, name and settings of each thing, as the wire has them. Raises ConfigError, which names the thing."""
    wanted = []
    for group, things in groups.items():
        kind, read = KINDS[group]
        for name, settings in (things or {}).items():
            check_name(name, group)
            try:
                wanted.append((kind, name, read(**settings)))
            except (TypeError, ConfigError) as error:
                raise ConfigError(f"{group}[{name!r}]: {error}") from error
    return wanted


class SetupVerbs(Verbs):
    """A part of `Runstate`."""

    def setup(
        self, *, limits: Settings | None = None, slots: Settings | None = None, budgets: Settings | None = None
    ) -> None:
        """Declare what the space has: made where there is none of that name, checked where there is.

            runstate.setup(
                limits={"search": {"max": 60, "per": "minute"}},
                slots={"browser": {"max": 5}},
                budgets={"llm": {"limit": 50, "currency": "USD"}},
            )

        An empty `{}` only checks that there is one. Takes and spends nothing, and sends nothing if a setting is wrong.
        Raises ConflictError when one exists with other settings, which it names.
        """
        run_sync(self._declare({"limits": limits, "slots": slots, "budgets": budgets}))

    async def asetup(
        self, *, limits: Settings | None = None, slots: Settings | None = None, budgets: Settings | None = None
    ) -> None:
        """As `setup`."""
        await run_async(self._declare({"limits": limits, "slots": slots, "budgets": budgets}))

    async def _declare(self, groups: Mapping[str, Settings | None]) -> None:
        space = self._run.space
        await asyncio.gather(
            *[get_by_name(space, kind, name, settings) for kind, name, settings in _parse_declarations(groups)]
        )
