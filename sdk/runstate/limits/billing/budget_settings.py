"""Parse the declaration of a budget, which `budget`, `setup` and meters share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from runstate._core.transport.encoding import drop_none
from runstate.config.units import Amount
from runstate.errors import ConfigError
from runstate.limits.budget_settings import BudgetPer, budget_settings

OPTIONS = ("limit", "per", "by", "warn_at", "currency", "scale")


def parse_budget(value: Amount | Mapping[str, Any], what: str) -> dict[str, Any]:
    """Return the request fields for one entry of `budgets=`: a dict of `OPTIONS`, or a plain amount as its limit.

    An empty dict gives no fields: the budget must exist. Raises a ConfigError that starts with `what`.
    """
    if value is None:
        raise ConfigError(f"{what}: must be an amount or a dict of settings, not None; use {{}} if the budget exists")
    options = value if isinstance(value, Mapping) else {"limit": value}
    if unknown := [option for option in options if option not in OPTIONS]:
        raise ConfigError(f"{what}: unknown setting {unknown[0]!r}; use {', '.join(OPTIONS)}")
    try:
        return declared_budget_settings(**options)
    except ConfigError as error:
        raise ConfigError(f"{what}: {error}") from error


def declared_budget_settings(
    limit: Amount | None = None,
    currency: str | None = None,
    scale: int | None = None,
    per: BudgetPer | None = None,
    by: str | None = None,
    warn_at: Amount | None = None,
) -> dict[str, Any]:
    """Return the request fields that declare a budget, or {} if `limit` is None. Raises ConfigError."""
    if limit is None:
        if given := drop_none(per=per, by=by, warn_at=warn_at, currency=currency, scale=scale):
            option = next(iter(given))
            raise ConfigError(f"{option}= requires limit=; add it to declare the budget, or remove {option}=")
        return {}
    currency, scale = "USD" if currency is None else currency, 2 if scale is None else scale
    settings = budget_settings(currency, scale, limit, per, by, warn_at)
    if settings["limitMinor"] == "0":
        raise ConfigError(f"limit: must be more than 0 at {scale} decimal places; raise limit= or scale=")
    return settings
