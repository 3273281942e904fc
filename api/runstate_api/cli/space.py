"""`runstate space`: manage, export and import spaces."""

import argparse
import json
import sys
from typing import Any
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call, operator_list
from runstate_api.cli.client.settings import add_connection_options, configure_operator_command, find_connection
from runstate_api.cli.common.listing import positive_integer
from runstate_api.cli.control import purge
from runstate_api.cli.control.changes import add_confirmation_option
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
lazy from runstate_api.cli.client.backup_io import parse_file_path
lazy from runstate_api.cli.export.exporter import export
lazy from runstate_api.cli.export.importer import Importer


def register(commands: Commands) -> None:
    space = commands.add_parser(
        "space", help="create, list, change, suspend, purge, export and import spaces"
    ).add_subparsers(metavar="ACTION", required=True)

    create = space.add_parser("create", help="create a space and print its ID")
    create.add_argument("name", metavar="NAME", help="display name, 1 to 256 characters")
    _add_organization_option(create)
    configure_operator_command(create, _create)

    configure_operator_command(space.add_parser("list", help="list spaces"), _list)

    for word, suspended, help_ in (
        ("suspend", True, "reject all requests to a space; data is kept, but leases still expire"),
        ("resume", False, "resume a suspended space"),
    ):
        change = space.add_parser(word, help=help_)
        change.add_argument("space_id", metavar="SPACE_ID", help="ID of the space, from `runstate space list`")
        configure_operator_command(change, _change, suspended=suspended)

    _register_storage_commands(space)

    export = space.add_parser(
        "export",
        help="export a space as JSON Lines",
        description="Export a space as JSON Lines, to move it to another cluster. The export has the active runs with "
        "their once results, jobs, messages, timers, schedules, named groups and work limits, and the queues, "
        "quotas, pools and budgets with their spending. Failed and cancelled jobs can still be retried after an "
        "import. Keys, tags, TTLs, partitions and delays are kept, and so are ended child runs that have a key, but "
        "not their contents. It omits other finished runs, expired results, earlier generations of retried jobs, "
        "holders, waiters, unnamed groups, barriers, reservations, spending by run, events and API keys. "
        "Spending by model and tag is kept only for budgets that reset.",
    )
    export.add_argument("space_id", metavar="SPACE_ID", help="ID of the space, from `runstate space list`")
    export.add_argument("file", metavar="FILE", help="output file, or - for standard output")
    export.add_argument("--backup", metavar="FILE", help="export from this backup instead of the running cluster")
    add_connection_options(export)
    export.set_defaults(run=_export)

    import_ = space.add_parser(
        "import",
        help="create a space from an export",
        description="Create a space from an export and print its ID. Do not use the space until the import has "
        "finished: until then, its limits may be lifted. "
        "If the import is interrupted, run it again: it resumes from FILE.progress. A truncated export is "
        "rejected before anything is created. If an export has no line count, a cut between two lines may go "
        "undetected, and the import warns about that.",
    )
    import_.add_argument("file", metavar="FILE", help="file written by `runstate space export`")
    import_.add_argument("--name", metavar="NAME", help="name of the new space (default: the exported name)")
    _add_organization_option(import_)
    add_connection_options(import_)
    import_.set_defaults(run=_import)


def _register_storage_commands(space: Commands) -> None:
    change = space.add_parser(
        "change",
        help="change a space's storage limits and automatic purging",
        description="Change a space's storage limits and automatic purging. Omitted settings are unchanged.",
    )
    change.add_argument("space_id", metavar="SPACE_ID", help="ID of the space, from `runstate space list`")
    change.add_argument("--max-records", type=positive_integer, metavar="NUMBER", help="limit on stored records")
    change.add_argument("--max-bytes", type=positive_integer, metavar="NUMBER", help="limit on stored bytes")
    change.add_argument(
        "--auto-purge",
        choices=("on", "off"),
        help="whether the space purges its oldest ended runs when it is almost full; on in a new space",
    )
    change.add_argument(
        "--purge-grace",
        type=whole_seconds,
        metavar="DURATION",
        help="how long automatic purging spares a run after its end and its last result; 1h in a new space",
    )
    configure_operator_command(change, _change_settings)

    purge_ = space.add_parser(
        "purge",
        help="delete a space's ended runs to free storage",
        description=f"Like `runstate purge --all`, but with the operator key: delete all ended runs. {purge.DETAILS}",
    )
    purge_.add_argument("space_id", metavar="SPACE_ID", help="ID of the space, from `runstate space list`")
    purge.add_age_option(purge_)
    add_confirmation_option(purge_)
    configure_operator_command(purge_, _purge)


def _path(arguments: argparse.Namespace) -> str:
    return f"/admin/v1/spaces/{quote(arguments.space_id, safe='', errors='surrogateescape')}"


def _add_organization_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--organization",
        metavar="ID",
        help="ID of the organization whose plan applies (default: the `default` organization)",
    )


def _create(arguments: argparse.Namespace) -> int:
    body = {"name": arguments.name}
    if arguments.organization:
        body["organizationId"] = arguments.organization
    created = operator_call(find_connection(arguments), "POST", "/admin/v1/spaces", body)
    print(json.dumps(created, indent=2) if arguments.json else created["id"])
    return 0


def _change(arguments: argparse.Namespace) -> int:
    changed = operator_call(find_connection(arguments), "PATCH", _path(arguments), {"suspended": arguments.suspended})
    state = "suspended" if changed["suspended"] else "active"
    print(json.dumps(changed, indent=2) if arguments.json else f"{changed['id']} is {state}")
    return 0


def _change_settings(arguments: argparse.Namespace) -> int:
    given = {
        "maxRecords": arguments.max_records,
        "maxBytes": arguments.max_bytes,
        "autoPurge": None if arguments.auto_purge is None else arguments.auto_purge == "on",
        "purgeGraceSeconds": arguments.purge_grace,
    }
    settings = {name: value for name, value in given.items() if value is not None}
    if not settings:
        raise CommandError("pass --max-records, --max-bytes, --auto-purge or --purge-grace", EXIT_USAGE)
    space = operator_call(find_connection(arguments), "PATCH", _path(arguments), {"settings": settings})
    now = space["settings"]
    purging = f"on, after {now['purgeGraceSeconds']}s" if now.get("autoPurge") else "off"
    summary = (
        f"{space['id']} holds {space['records']:,} of {now['maxRecords']:,} records and {space['bytes']:,} of "
        f"{now['maxBytes']:,} bytes; automatic purging is {purging}"
    )
    print(json.dumps(space, indent=2) if arguments.json else summary)
    return 0


def _purge(arguments: argparse.Namespace) -> int:
    connection, path = find_connection(arguments), _path(arguments)
    purge.confirm_all(arguments, arguments.space_id)
    started = operator_call(connection, "POST", f"{path}/purges", {"olderThanSeconds": arguments.older_than or 0})
    done = purge.wait_until_done(started, lambda rest: operator_call(connection, "GET", path + rest))
    return purge.report_purge(arguments, done)


def _list(arguments: argparse.Namespace) -> int:
    spaces = operator_list(find_connection(arguments), "/admin/v1/spaces", "spaces")
    if arguments.json:
        print(json.dumps(spaces, indent=2))
        return 0
    rows = [
        (space["id"], space["name"], "suspended" if space["suspended"] else "", space["records"], _used(space))
        for space in spaces
    ]
    print(table(("ID", "NAME", "STATE", "RECORDS", "FULL"), rows))
    return 0


def _used(space: dict[str, Any]) -> str:
    """Return the share of the storage limit that the space is closer to."""
    limits = space["settings"]
    return f"{max(100 * space['records'] // limits['maxRecords'], 100 * space['bytes'] // limits['maxBytes'])}%"


def _export(arguments: argparse.Namespace) -> int:
    connection = None if arguments.backup else find_connection(arguments)
    export(arguments.space_id, arguments.file, arguments.backup, connection)
    return 0


def _import(arguments: argparse.Namespace) -> int:
    file = parse_file_path(arguments.file)
    importer = Importer(find_connection(arguments), file, arguments.name, arguments.organization)
    try:
        print(importer.run())
    finally:
        if importer.unfinished_space:
            print(
                f"warning: space {importer.unfinished_space} is incomplete, and its limits may be lifted. Do not use "
                "it until this command has succeeded; run it again to resume",
                file=sys.stderr,
            )
    if not importer.counted:
        print(
            f"warning: {arguments.file} has no line count, so lines missing from its end cannot be detected. "
            "Compare `wc -l` of this file and the original, or export the space again",
            file=sys.stderr,
        )
    if importer.skipped:
        print(f"lines skipped because their deadlines have passed: {importer.skipped}", file=sys.stderr)
    return 0
