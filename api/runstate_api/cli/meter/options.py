"""Turn the flags of `runstate meter` into the arguments of `Meter`."""

import argparse
import json
from decimal import Decimal
from typing import Any

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.meter import RATE_LIMITS

_PASSED_ON = ("provider", "reserve", "stopped_streams", "unmetered", "timeout")


def meter_options(arguments: argparse.Namespace, space: SpaceReader) -> dict[str, Any]:
    """Return the arguments of `Meter`. Raises CommandError.

    The limits that exist under `--name` are included, so that a command that has none can be refused.
    """
    if "" in (arguments.name, arguments.parent):  # probably an unset shell variable
        raise CommandError("--name and --run must not be empty", EXIT_USAGE)
    limits = {option: value for option in RATE_LIMITS if (value := getattr(arguments, option)) is not None}
    if arguments.name is not None:
        limits = _existing_limits(space, arguments.name) | limits
    elif limits:
        flag = "--" + next(iter(limits)).replace("_", "-")
        raise CommandError(f"{flag} is shared by name; add --name, such as --name anthropic", EXIT_USAGE)
    budgets = _budgets(arguments, space)
    if not (budgets or limits):
        raise CommandError("nothing to limit; pass --budget, --charge or a rate limit such as --rpm", EXIT_USAGE)
    try:
        prices = None if arguments.prices is None else json.loads(arguments.prices, parse_float=Decimal)
    except ValueError as error:
        example = '{"my-model": {"input": 3, "output": 15}}'
        raise CommandError(f"--prices: invalid JSON ({error}); write it like '{example}'", EXIT_USAGE) from None
    passed = {option: getattr(arguments, option) for option in _PASSED_ON}
    return {**limits, **passed, "budgets": budgets, "prices": prices}


def own_budget(limit: str) -> str:
    """Return the name of the budget per run that serves all commands with this limit of their own."""
    return f"meter:{limit}"


def _existing_limits(space: SpaceReader, name: str) -> dict[str, int]:
    units = {row["name"]: row["unitsLimit"] for row in space.get("/allowances")["allowances"]}
    units |= {row["name"]: row["units"] for row in space.get("/permits")["permits"]}
    return {option: units[f"{name}:{option}"] for option in RATE_LIMITS if f"{name}:{option}" in units}


def _budgets(arguments: argparse.Namespace, space: SpaceReader) -> dict[str, Any]:
    name, limit = arguments.name, arguments.budget
    budgets: dict[str, Any] = {charged: {} for charged in arguments.charge}
    for row in space.get("/budgets")["budgets"] if name or budgets else ():
        if row["name"] == name or row["name"] in budgets:
            budgets[row["name"]] = {}
            if (tag := row.get("byTag")) and tag not in dict(arguments.tag):
                raise CommandError(f"budget {row['name']!r} is split by {tag}; add --tag {tag}=VALUE", EXIT_USAGE)
    if limit is not None:
        budgets |= {name: limit} if name else {own_budget(limit): {"limit": limit, "per": "run"}}
    return budgets
