"""The quotas, pools and budgets behind a meter's options. Meters in other languages use the same names and settings."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from runstate._runtime import money
from runstate.errors import ConfigError
from runstate.keys import check_name
from runstate.llm.model_names import find_entry
from runstate.units import Amount, check_count
from runstate.verbs.budget_settings import declared_budget_settings

# A hold waits for the first quota that is short, so the narrowest come first.
QUOTAS = ("output_tpm", "input_tpm", "tpm", "rpm")
OPTIONS = (*reversed(QUOTAS), "concurrency", "budget")


@dataclass(frozen=True)
class Limit:
    """One resource of a meter.

    Attributes:
        option: The option that declares it, such as `tpm`.
        kind: Its collection in the HTTP API.
        name: Its name in the space.
        settings: The request fields that declare it.
        pauses: A 429 starts a cooldown on it.
    """

    option: str
    kind: str
    name: str
    settings: Mapping[str, Any]
    pauses: bool = False


class Limits:
    """The resources of one meter, by model."""

    def __init__(self, name: str, options: Mapping[str, Any], models: Mapping[str, Mapping[str, Any]] | None) -> None:
        """Validate the arguments of `Meter`. Raises ConfigError."""
        if models is not None and not isinstance(models, Mapping):
            raise ConfigError(f"models: must be a dict that maps each model to its limits, not {models!r:.80}")
        self._shared = _parse(name, options, "", pauses=True)
        if not any(limit.pauses for limit in self._shared):  # never runs short; it only carries cooldowns
            self._shared.append(_quota("cooldown", name, 1_000_000, 1, pauses=True))
        self._by_model = {}
        for model, own in (models or {}).items():
            what = f"models[{check_name(model, 'models')!r}]"
            if not isinstance(own, Mapping) or not set(own) <= set(OPTIONS):
                raise ConfigError(f"{what}: must be a dict with any of {', '.join(OPTIONS)}, not {own!r:.80}")
            limits = _parse(f"{name}:{model}", own, f"{what}: ", pauses=True)
            has_quota = any(limit.pauses for limit in limits)
            self._by_model[model] = limits + (_parse(name, options, "", pauses=False) if has_quota else self._shared)

    def of(self, model: str) -> list[Limit]:
        """Return the resources that a call of this model acquires."""
        return find_entry(self._by_model, model) or self._shared

    def has_budget(self) -> bool:
        """Return whether any call is charged money."""
        return any(limit.option == "budget" for each in (self._shared, *self._by_model.values()) for limit in each)


def _parse(prefix: str, options: Mapping[str, Any], where: str, *, pauses: bool) -> list[Limit]:
    """`where` precedes the name of an option in error messages."""
    limits = [
        _quota(option, prefix, check_count(options[option], where + option), 60, pauses=pauses)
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


def _whole_cents(budget: Amount, what: str) -> str:
    """Return the budget as a decimal string. Raises ConfigError instead of rounding it."""
    with suppress(ConfigError):
        amount = money.parse(budget, what)
        if amount and amount % money.minor_unit(2) == 0:
            return money.text(amount)
    raise ConfigError(
        f"{what}: must be at least 0.01 dollars, in whole cents, such as 50 or '0.25', not {budget!r:.80}"
    )


def _quota(option: str, prefix: str, units: int, seconds: int, *, pauses: bool) -> Limit:
    settings = {"unitsLimit": units, "windowSeconds": seconds, "mode": "TOKEN_BUCKET"}
    return Limit(option, "allowances", _name(prefix, option), settings, pauses)


def _name(prefix: str, option: str) -> str:
    return check_name(f"{prefix}:{option}", f"Meter: its name followed by ':{option}'")
