"""`runstate usage`: show a tenant its usage and plan limits, using an API key."""

import argparse
import json
from typing import TYPE_CHECKING

from runstate_api.cli.admin.org import usage_table
from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    parser = commands.add_parser("usage", help="show the usage and plan limits of a space and its organization")
    parser.add_argument("--json", action="store_true", help="print the result as JSON")
    add_connection_options(parser, of_space=True)
    parser.add_argument("--operator-key-file", metavar="PATH", help="not needed; accepted for compatibility")
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    usage = SpaceReader.from_arguments(arguments).get("/usage")
    if arguments.json:
        print(json.dumps(usage, indent=2))
        return 0
    print(usage_table([usage["organization"]]))
    print(f"\noperations in this space: {usage['space']['operations']}")
    return 0
