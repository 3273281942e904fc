"""The quotas, pools and budgets behind a meter's options. Meters in other languages use the same names and settings."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any, Literal

from runstate._core.identity.keys import check_name
from runstate._core.resources.declarations import Declaration
from runstate._core.runtime import clock
from runstate._core.session.session import Space
from runstate._core.values import money
from runstate.config.units import Amount, check_count
from runstate.errors import ConfigError
from runstate.limits.budget_settings import declared_budget_settings, parse_budget
from runstate.llm.models import find_entry
from runstate.runs.spending import note_declared

# A hold waits for the first quota that is short, so the narrowest come first.
QUOTAS = ("output_tpm", "input_tpm", "tpm", "rpm")
OPTIONS = (*reversed(QUOTAS), "concurrency", "budget")
_ORDER = (*QUOTAS, "concurrency", "budget")
BUDGET_OPTIONS = ("limit", "per", "by", "warn_at")
BUDGETS_PER_CALL = 4
SHARED_COOLDOWN = "llm:cooldown"  # a meter without quotas uses its name as the key
REFRESH_SECONDS = 10.0  # another process can create a limit at any time

Pause = Literal["short", "long"]
ALL_PAUSES: tuple[Pause, ...] = ("short", "long")


@dataclass(frozen=True)
class Limit:
    """One resource of a meter.

    Attributes:
        option: The option that declares it, such as `tpm`.
        kind: Its collection in the HTTP API.
        name: Its name in the space.
        settings: The request fields that declare it, or none if it must exist.
        pauses: The pauses after a 429 that start a cooldown on it.
        key: The key of the quota that calls use.
    """

    option: str
    kind: str
    name: str
    settings: Mapping[str, Any]
    pauses: tuple[Pause, ...] = ()
    key: str | None = None

    @cached_property
    def declaration(self) -> Declaration:
        return Declaration(self.kind, self.name, self.settings)

    @cached_property
    def without_pauses(self) -> Limit:
        return replace(self, pauses=())


class Limits:
    """The resources of one meter, by model: those that it declares, and those stored at its last `refresh`."""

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
        self._shared = _checked(named + _parse(name, options, ""))
        self._by_model = {}
        for model, own in (models or {}).items():
            what = f"models[{check_name(model, 'models')!r}]"
            if not isinstance(own, Mapping) or not set(own) <= set(OPTIONS):
                raise ConfigError(f"{what}: must be a dict with any of {', '.join(OPTIONS)}, not {own!r:.80}")
            self._by_model[model] = _parse(f"{name}:{model}", own, f"{what}: ")
            _checked(self._by_model[model] + self._shared)
        declared = list(chain(self._shared, *self._by_model.values()))
        self._declared_names = tuple(limit.name for limit in declared)
        self._declarations = [limit.declaration for limit in declared]
        self.declares_budget = any(limit.kind == "budgets" for limit in declared)
        self._charges_nothing = budgets == {} and not self.declares_budget
        for limit in declared:
            if limit.kind == "budgets" and limit.settings:
                note_declared(limit.name)
        self._stored_names: Mapping[str, list[str]] = {}
        self._stored_shared: list[Limit] = []
        self._stored_by_model: dict[str, list[Limit]] = {}
        self._of_model: dict[str, list[Limit]] = {}

    def check_at_serve(self, space: Space) -> None:
        """See `Declaration.check_at_serve`."""
        for declaration in self._declarations:
            declaration.check_at_serve(space)

    async def refresh(self, space: Space) -> None:
        """Add the limits that are stored under the meter's name. Runs on the private loop."""
        names = (await _read_stored(space, self._name, self._declared_names)).names
        if self._charges_nothing:
            names = {**names, "budgets": []}
        if names != self._stored_names:
            by_model = _parse_stored(self._name, names)
            self._stored_shared = by_model.pop("", [])
            self._stored_by_model = by_model
            self._stored_names = names
            self._of_model = {}

    def of(self, model: str) -> list[Limit]:
        """Return the resources that a call of this model acquires. Raises ConfigError if it has too many budgets."""
        known = self._of_model  # `refresh` replaces it, in another thread
        if model not in known:
            known[model] = self._combine(model)
        return known[model]

    def _combine(self, model: str) -> list[Limit]:
        own = find_entry(self._by_model, model) or []
        declared = {(limit.kind, limit.name) for limit in own + self._shared}

        def with_stored(limits: list[Limit], stored: list[Limit]) -> list[Limit]:
            omitted = [limit for limit in stored if (limit.kind, limit.name) not in declared]
            return sorted(limits + omitted, key=lambda limit: _ORDER.index(limit.option))

        own = with_stored(own, find_entry(self._stored_by_model, model) or [])
        shared = with_stored(self._shared, self._stored_shared)
        if _has_quota(own):
            shared = [limit.without_pauses for limit in shared]
        elif not _has_quota(shared):
            shared.append(cooldown_quota(SHARED_COOLDOWN, self._name, ALL_PAUSES))
        return _checked(own + shared)

    @property
    def pause_owner(self) -> str:
        """Names the meter in the keys of its pauses."""
        return self._name if _has_quota(self._shared + self._stored_shared) else f"{self._name}:cooldown"

    def has_model_limits(self) -> bool:
        """Return whether any model has a limit of its own."""
        return any(self._by_model.values()) or bool(self._stored_by_model)

    def has_own_quota(self, model: str) -> bool:
        """Return whether this model has a quota that other models do not share."""
        return any(_has_quota(find_entry(each, model) or []) for each in (self._by_model, self._stored_by_model))

    def has_budget(self) -> bool:
        """Return whether any call is charged money."""
        return self.declares_budget or bool(self._stored_names.get("budgets"))


def _has_quota(limits: list[Limit]) -> bool:
    return any(limit.kind == "allowances" for limit in limits)


@lru_cache(maxsize=1024)
def cooldown_quota(name: str, key: str, pauses: tuple[Pause, ...]) -> Limit:
    """Return a quota that never runs short, and only carries cooldowns."""
    return Limit("cooldown", "allowances", name, _bucket(1_000_000, 1), pauses, key)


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


# ------------------------------------------------------------------ the meter's options


def _parse(prefix: str, options: Mapping[str, Any], where: str) -> list[Limit]:
    """`where` precedes the name of an option in error messages."""
    limits = [
        _quota(option, prefix, check_count(options[option], where + option))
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


def _quota(option: str, prefix: str, units: int) -> Limit:
    return Limit(option, "allowances", _name(prefix, option), _bucket(units, 60), ALL_PAUSES)


def _bucket(units: int, seconds: int) -> dict[str, Any]:
    return {"unitsLimit": units, "windowSeconds": seconds, "mode": "TOKEN_BUCKET"}


def _name(prefix: str, option: str) -> str:
    return check_name(f"{prefix}:{option}", f"Meter: its name followed by ':{option}'")


# ------------------------------------------------------------------ stored limits


@dataclass(frozen=True)
class _StoredLimits:
    """The names of a meter's resources, by their collection in the HTTP API. `read_at` is by `clock.monotonic`."""

    names: Mapping[str, list[str]]
    read_at: float


async def _read_stored(space: Space, meter: str, declared: Hashable) -> _StoredLimits:
    """Return a recent list of the limits under a meter's name, which the meter applies even if it omits them.

    Only meters that declare the same limits share a list, because one that was read for another meter may be older than
    the limits which that meter has created.
    """

    async def read() -> _StoredLimits:
        reply = await space.request("GET", "/limits", query={"name": meter})
        return _StoredLimits(reply.body, clock.monotonic())

    key = "stored limits", meter, declared
    stored = await space.cached(key, read)
    if clock.monotonic() - stored.read_at < REFRESH_SECONDS:
        return stored
    space.session.cache.discard(lambda value: value is stored)
    return await space.cached(key, read)


def forget_stored(space: Space) -> None:
    """Make the next calls read their lists again, because a limit may have been deleted."""
    space.session.cache.discard(lambda value: isinstance(value, _StoredLimits))


def _parse_stored(meter: str, names: Mapping[str, list[str]]) -> dict[str, list[Limit]]:
    """Return the stored limits by model. Those of all models are under ""."""
    found: dict[str, list[Limit]] = {}
    for name in names["budgets"]:
        found.setdefault(name[len(meter) + 1 :], []).append(Limit("budget", "budgets", name, {}))
    for kind, options, pauses in (("allowances", QUOTAS, ALL_PAUSES), ("permits", ("concurrency",), ())):
        for name in names[kind]:
            model, _, option = name[len(meter) + 1 :].rpartition(":")
            if option in options:
                found.setdefault(model, []).append(Limit(option, kind, name, {}, pauses))
    return found
