"""`runstate space`: the spaces of a cluster, through the operator API."""

import argparse
import json
import sys
from typing import TYPE_CHECKING
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call, operator_list
from runstate_api.cli.client.settings import add_connection_options, calls_operator, find_connection
from runstate_api.cli.core.table import table

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    space = commands.add_parser("space", help="create, list, suspend and move spaces").add_subparsers(
        metavar="ACTION", required=True
    )

    create = space.add_parser("create", help="create a space and print its id")
    create.add_argument("name", metavar="NAME", help="for people; 1 to 256 characters")
    create.add_argument("--organization", metavar="ID", help="whose plan it counts against (default: default)")
    calls_operator(create, _create)

    calls_operator(space.add_parser("list", help="list the spaces"), _list)

    for word, suspended, help_ in (
        ("suspend", True, "let nobody into a space; what is there stays, but leases run out"),
        ("resume", False, "open a space again"),
    ):
        change = space.add_parser(word, help=help_)
        change.add_argument("space_id", metavar="SPACE_ID", help="which one, see `runstate space list`")
        calls_operator(change, _change, suspended=suspended)

    export = space.add_parser(
        "export",
        help="write a space as lines of JSON, to move it to another cluster",
        description="Active runs with results, tasks, messages, timers and work limits; mailboxes, quotas, pools, and "
        "budgets with what is spent. NOT runs that have ended, who holds or waits for something, groups, barriers, "
        "reservations, events, and keys.",
    )
    export.add_argument("space_id", metavar="SPACE_ID", help="which one, see `runstate space list`")
    export.add_argument("file", metavar="FILE", help="where to; - is standard output")
    export.add_argument("--backup", metavar="FILE", help="of this backup (default: of the cluster as it is now)")
    add_connection_options(export)
    export.set_defaults(run=_export)

    import_ = space.add_parser(
        "import",
        help="make a new space of an export",
        description="Prints the id of the new space. Nobody may work in it before the end. After an interruption run "
        "it again: it goes on where it was, by what FILE.progress says.",
    )
    import_.add_argument("file", metavar="FILE", help="what `runstate space export` wrote")
    import_.add_argument("--name", metavar="NAME", help="of the new space (default: that of the old one)")
    add_connection_options(import_)
    import_.set_defaults(run=_import)


def _create(arguments: argparse.Namespace) -> int:
    body = {"name": arguments.name}
    if arguments.organization:
        body["organizationId"] = arguments.organization
    made = operator_call(find_connection(arguments), "POST", "/admin/v1/spaces", body)
    print(json.dumps(made, indent=2) if arguments.json else made["id"])
    return 0


def _change(arguments: argparse.Namespace) -> int:
    path = f"/admin/v1/spaces/{quote(arguments.space_id, safe='', errors='surrogateescape')}"
    changed = operator_call(find_connection(arguments), "PATCH", path, {"suspended": arguments.suspended})
    state = "suspended" if changed["suspended"] else "open"
    print(json.dumps(changed, indent=2) if arguments.json else f"{changed['id']} is {state}")
    return 0


def _list(arguments: argparse.Namespace) -> int:
    spaces = operator_list(find_connection(arguments), "/admin/v1/spaces", "spaces")
    if arguments.json:
        print(json.dumps(spaces, indent=2))
        return 0
    rows = [
        (space["id"], space["name"], "suspended" if space["suspended"] else "", space["records"]) for space in spaces
    ]
    print(table(("ID", "NAME", "STATE", "RECORDS"), rows))
    return 0


def _export(arguments: argparse.Namespace) -> int:
    from runstate_api.cli.spaces.exporter import export

    connection = None if arguments.backup else find_connection(arguments)
    export(arguments.space_id, arguments.file, arguments.backup, connection)
    return 0


def _import(arguments: argparse.Namespace) -> int:
    from runstate_api.cli.client.backup_io import file_at
    from runstate_api.cli.spaces.importer import Importer

    importer = Importer(find_connection(arguments), file_at(arguments.file), arguments.name)
    print(importer.run())
    if importer.too_late:
        print(f"{importer.too_late} lines were passed over: their deadlines have passed", file=sys.stderr)
    return 0
