"""`runstate usage`: show a tenant its storage, usage and plan limits, using an API key."""

import argparse
import json
from collections.abc import Iterator
from typing import Any

from runstate_api.cli.admin.org import usage_table
from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.table import sanitize
from runstate_api.cli.core.types import Commands


def register(commands: Commands) -> None:
    parser = commands.add_parser(
        "usage",
        help="show a space's storage and its organization's plan limits",
        description="Show how full a space is, when it will be full, how long it keeps ended runs, and the queues, "
        "functions and runs that use the most storage, each with a remedy. Also show the usage and plan limits of the "
        "space's organization.",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_connection_options(parser, of_space=True)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    usage = space.get("/usage")
    usage["storage"] = space.get("/ops/storage")
    if arguments.json:
        print(json.dumps(usage, indent=2))
        return 0
    print(*map(sanitize, _storage_lines(usage["storage"])), "", sep="\n")
    print(usage_table([usage["organization"]]))
    print(f"\noperations in this space: {usage['space']['operations']}")
    return 0


def _storage_lines(storage: dict[str, Any]) -> Iterator[str]:
    for unit in ("records", "bytes"):
        used, most, per_day = storage[unit], storage[f"max{unit.title()}"], storage[f"{unit}PerDay"]
        growth = "" if per_day is None else f", {per_day:+,} a day"
        yield f"{unit}: {used:,} of {most:,} ({100 * used // most}%){growth}"
    yield f"forecast: {storage['forecast']}"
    yield f"retention: {storage['retention']}"
    if storage["records"]:
        yield from ("", "largest consumers:")
    for consumer in storage["consumers"]:
        yield f"  {consumer['description']}: {consumer['records']:,} records, {consumer['bytes']:,} bytes"
        yield f"    remedy: {consumer['remedy']}"
