"""The quotas, pools and budgets behind a meter's options. Meters in other languages use the same names and settings."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, Literal

from runstate._operations.billing.spending import note_declared
from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.llm.model_names import find_entry
from runstate.units import Amount, check_count
from runstate.verbs.budget_settings import declared_budget_settings, parse_budget

# A hold waits for the first quota that is short, so the narrowest come first.
QUOTAS = ("output_tpm", "input_tpm", "tpm", "rpm")
OPTIONS = (*reversed(QUOTAS), "concurrency", "budget")
BUDGET_OPTIONS = ("limit", "per", "by", "warn_at")
BUDGETS_PER_CALL = 4
SHARED_COOLDOWN = "llm:cooldown"  # a meter without quotas uses its name as the key

Pause = Literal["short", "long"]
ALL_PAUSES: tuple[Pause, ...] = ("short", "long")


@dataclass(frozen=True)
class Limit:
    """One resource of a meter.

    Attributes:
        option: The option that declares it, such as `tpm`.
        kind: Its collection in the HTTP API.
        name: Its name in the space.
        settings: The request fields that declare it.
        pauses: The pauses after a 429 that start a cooldown on it.
        key: The key of the quota that calls use.
    """

    option: str
    kind: str
    name: str
    settings: Mapping[str, Any]
    pauses: tuple[Pause, ...] = ()
    key: str | None = None


class Limits:
    """The resources of one meter, by model.

    Attributes:
        pause_owner: Meters with the same one share their pauses. One without quotas bypasses those of the others.
    """

    def __init__(
        self,
        name: str,
        options: Mapping[str, Any],
        models: Mapping[str, Mapping[str, Any]] | None,
        budgets: Mapping[str, Amount | Mapping[str, Any]] | None = None,
    ) -> None:
        """Validate the arguments of `Meter`. Raises ConfigError."""
        self._name = name
        named = _parse_budgets(budgets)
        if models is not None and not isinstance(models, Mapping):
            raise ConfigError(f"models: must be a dict that maps each model to its limits, not {models!r:.80}")
        self._shared = _checked(named + _parse(name, options, "", pauses=ALL_PAUSES))
        self.pause_owner = name
        if not any(limit.pauses for limit in self._shared):
            self.pause_owner = _name(name, "cooldown")
            self._shared.append(cooldown_quota(SHARED_COOLDOWN, name, ALL_PAUSES))
        self._by_model = {}
        self._has_own_quota = {}
        for model, own in (models or {}).items():
            what = f"models[{check_name(model, 'models')!r}]"
            if not isinstance(own, Mapping) or not set(own) <= set(OPTIONS):
                raise ConfigError(f"{what}: must be a dict with any of {', '.join(OPTIONS)}, not {own!r:.80}")
            limits = _parse(f"{name}:{model}", own, f"{what}: ", pauses=ALL_PAUSES)
            has_quota = any(limit.pauses for limit in limits)
            shared = named + _parse(name, options, "", pauses=()) if has_quota else self._shared
            self._by_model[model] = _checked(limits + shared)
            self._has_own_quota[model] = has_quota
        for limit in chain(self._shared, *self._by_model.values()):
            if limit.kind == "budgets" and limit.settings:
                note_declared(limit.name)

    def of(self, model: str) -> list[Limit]:
        """Return the resources that a call of this model acquires."""
        return find_entry(self._by_model, model) or self._shared

    def has_models(self) -> bool:
        return bool(self._by_model)

    def has_own_quota(self, model: str) -> bool:
        """Return whether `models=` gives this model a quota."""
        return bool(find_entry(self._has_own_quota, model))

    def has_budget(self) -> bool:
        """Return whether any call is charged money."""
        return any(limit.option == "budget" for each in (self._shared, *self._by_model.values()) for limit in each)


def cooldown_quota(name: str, key: str, pauses: tuple[Pause, ...]) -> Limit:
    """Return a quota that never runs short, and only carries cooldowns."""
    return Limit("cooldown", "allowances", name, _bucket(1_000_000, 1), pauses, key)


def _parse(prefix: str, options: Mapping[str, Any], where: str, *, pauses: tuple[Pause, ...]) -> list[Limit]:
    """`where` precedes the name of an option in error messages."""
    limits = [
        _quota(option, prefix, check_count(options[option], where + option), pauses)
        for option in QUOTAS
        if options.get(option) is not None
    ]
    if options.get("concurrency") is not None:
        units = check_count(options["concurrency"], f"{where}concurrency")
        limits.append(Limit("concurrency", "permits", _name(prefix, "concurrency"), {"units": units}))
    if options.get("budget") is not None:
        settings = declared_budget_settings(_whole_cents(options["budget"], f"{where}budget"), None, None)
        limits.append(Limit("budget", "budgets", check_name(prefix, "Meter"), settings))
    return limits


def _parse_budgets(budgets: Mapping[str, Amount | Mapping[str, Any]] | None) -> list[Limit]:
    if budgets is not None and not isinstance(budgets, Mapping):
        raise ConfigError(f"budgets: must be a dict that maps each name to a budget, not {budgets!r:.80}")
    limits = []
    for name, value in (budgets or {}).items():
        what = f"budgets[{check_name(name, 'budgets')!r}]"
        options = dict(value) if isinstance(value, Mapping) else {"limit": _whole_cents(value, what)}
        if unknown := [option for option in options if option not in BUDGET_OPTIONS]:
            raise ConfigError(f"{what}: unknown setting {unknown[0]!r}; use {', '.join(BUDGET_OPTIONS)}")
        if "limit" in options:
            options["limit"] = _whole_cents(options["limit"], f"{what}: limit")
        limits.append(Limit("budget", "budgets", name, parse_budget(options, what)))
    return limits


def _checked(limits: list[Limit]) -> list[Limit]:
    """Return the resources of one call, if one hold can take all its budgets."""
    names = [limit.name for limit in limits if limit.kind == "budgets"]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise ConfigError(
            f"budgets: {repeated[0]!r} is also the name of the budget that budget= declares; remove one of them"
        )
    if len(names) > BUDGETS_PER_CALL:
        raise ConfigError(
            f"budgets: a call can be charged to at most {BUDGETS_PER_CALL} budgets, but would have {len(names)}: "
            f"{', '.join(names)}"
        )
    return limits


def _whole_cents(budget: Amount, what: str) -> str:
    """Return the budget as a decimal string. Raises ConfigError instead of rounding it."""
    if isinstance(budget, Mapping):
        raise ConfigError(f"{what}: must be an amount; for other settings, pass budgets={{NAME: {budget!r:.80}}}")
    with suppress(ConfigError):
        amount = money.parse(budget, what)
        if amount and amount % money.minor_unit(2) == 0:
            return money.text(amount)
    raise ConfigError(
        f"{what}: must be at least 0.01 dollars, in whole cents, such as 50 or '0.25', not {budget!r:.80}"
    )


def _quota(option: str, prefix: str, units: int, pauses: tuple[Pause, ...]) -> Limit:
    return Limit(option, "allowances", _name(prefix, option), _bucket(units, 60), pauses)


def _bucket(units: int, seconds: int) -> dict[str, Any]:
    return {"unitsLimit": units, "windowSeconds": seconds, "mode": "TOKEN_BUCKET"}


def _name(prefix: str, option: str) -> str:
    return check_name(f"{prefix}:{option}", f"Meter: its name followed by ':{option}'")
