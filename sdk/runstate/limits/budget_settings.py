"""Validate the settings of a budget, and convert them to request fields. Invalid values raise ConfigError.

`budget`, `setup`, the budget handles and the meters share them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Literal

from runstate._core.transport.encoding import drop_none
from runstate._core.values import money
from runstate.config.units import Amount, check_count, to_minor
from runstate.errors import ConfigError, ConflictError

BudgetPeriod = Literal["day", "week", "month", "never"]
BudgetPer = Literal[BudgetPeriod, "run"]

OPTIONS = ("limit", "per", "by", "warn_at", "currency", "scale")
SCALE_MAX = 9

_TAG_NAME = re.compile(r"[A-Za-z0-9_.-]{1,64}")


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


def budget_settings(
    currency: str,
    scale: int,
    limit: Amount,
    per: BudgetPer | None = None,
    by: str | None = None,
    warn_at: Amount | None = None,
) -> dict[str, Any]:
    """Return the request fields that declare a budget. A setting that is None is omitted, and so is not checked."""
    check_count(scale, "scale", 0, SCALE_MAX)
    if not isinstance(currency, str) or re.fullmatch("[A-Za-z]{3}", currency) is None:
        raise ConfigError(f"currency: must be three letters, such as 'USD', not {currency!r:.80}")
    fields = {"currency": currency.upper(), "scale": scale, "limitMinor": limit_minor(limit, scale)}
    if per is not None:
        fields |= _per_field(per)
    if by is not None:
        if not isinstance(by, str) or _TAG_NAME.fullmatch(by) is None:
            raise ConfigError(f"by: must be the name of a run's tag, such as 'customer', not {by!r:.80}")
        if per == "run":
            raise ConfigError("by: cannot be combined with per='run'; declare one budget for each")
        fields["byTag"] = by
    if warn_at is not None:
        fields["softLimitMinor"] = _soft_limit_minor(warn_at, scale, str(fields["limitMinor"]))
    return fields


def budget_changes(
    budget: Mapping[str, Any], limit: Amount | None, per: BudgetPeriod | None, warn_at: Amount | None
) -> dict[str, Any]:
    """Return the request fields that update a budget. Raises ConflictError if `per` is given for a budget per run."""
    changes = {} if per is None else _per_field(per)
    failure = f"failed to update budget {budget['name']!r}"
    if "perRun" in changes:
        raise ConfigError(f"{failure}: per='run' can only be set when a budget is created; declare another budget")
    if changes and budget.get("perRun"):
        raise ConflictError(f"{failure}: its per='run' cannot be changed; declare another budget with per={per!r}")
    if limit is not None:
        changes["limitMinor"] = limit_minor(limit, budget["scale"])
    if warn_at is not None:
        changes["softLimitMinor"] = _soft_limit_minor(warn_at, budget["scale"], {**budget, **changes}["limitMinor"])
    return changes


def limit_minor(limit: Amount, scale: int) -> str:
    """Convert `limit=` to minor units. A number is rounded down, because a limit is a ceiling."""
    if isinstance(limit, str):
        return to_minor(limit, scale, "limit")
    return str(money.parse(limit, "limit") // money.minor_unit(scale))


def _per_field(per: BudgetPer) -> dict[str, Any]:
    """Convert `per=` to its request field."""
    if per not in ("day", "week", "month", "run", "never"):
        raise ConfigError(f"per: must be 'day', 'week', 'month', 'run' or 'never', not {per!r:.80}")
    return {"perRun": True} if per == "run" else {"resetEvery": per.upper()}


def _soft_limit_minor(warn_at: Amount, scale: int, limit: str) -> str:
    """Convert `warn_at=` to minor units. `limit` is the budget's limit in minor units."""
    unit = money.minor_unit(scale)
    minor, rest = divmod(money.parse(warn_at, "warn_at"), unit)
    if rest:
        raise ConfigError(f"warn_at: {warn_at} has more than {scale} decimal places; round it")
    if minor > int(limit):
        raise ConfigError(
            f"warn_at: must be an amount of at most the limit of {money.text(int(limit) * unit)}, not {warn_at}"
        )
    return str(minor)
