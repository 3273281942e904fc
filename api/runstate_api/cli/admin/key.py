"""`runstate key`: manage a space's API keys through the operator API.

`create` and `rotate` print the secret once, to standard output. The command never stores or logs it.
"""

import argparse
import json
import sys
from urllib.parse import quote

from runstate_api.cli.client.http import new_key, operator_call, operator_list
from runstate_api.cli.client.settings import Connection, configure_operator_command, find_connection
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
from runstate_statemachine.core.declarations import Permission
from runstate_statemachine.tenancy.api_keys import OVERLAP_SECONDS_DEFAULT

PERMISSIONS = [str(permission) for permission in Permission]


def register(commands: Commands) -> None:
    key = commands.add_parser("key", help="create, list, rotate and revoke API keys").add_subparsers(
        metavar="ACTION", required=True
    )

    create = key.add_parser("create", help="create an API key and print its secret once")
    create.add_argument("--name", metavar="NAME", help="display name of the key")
    create.add_argument(
        "--permissions",
        metavar="LIST",
        help=f"comma-separated list of {', '.join(PERMISSIONS)} (default: work, resource_config and read)",
    )
    create.add_argument(
        "--expires-at", metavar="TIME", help="expiry time in RFC 3339 format, such as 2030-01-31T12:00:00Z"
    )
    _configure_command(create, _create)

    _configure_command(key.add_parser("list", help="list a space's API keys, without their secrets"), _list)

    rotate = key.add_parser(
        "rotate",
        help="replace an API key, keeping the old one valid for a while",
        description="Create a replacement for an API key and print its secret once. Both keys are valid during the "
        "overlap. Deploy the new key to all clients before the old one expires.",
    )
    rotate.add_argument("key_id", metavar="KEY_ID", help="ID of the old key, from `runstate key list`")
    rotate.add_argument(
        "--overlap",
        type=whole_seconds,
        default=OVERLAP_SECONDS_DEFAULT,
        metavar="DURATION",
        help="how long the old key stays valid, in seconds or as a duration such as 2h (default: %(default)s, one day)",
    )
    rotate.add_argument(
        "--expires-at", metavar="TIME", help="expiry time of the new key; required if the old key has one"
    )
    _configure_command(rotate, _rotate)

    revoke = key.add_parser("revoke", help="revoke an API key permanently")
    revoke.add_argument("key_id", metavar="KEY_ID", help="ID of the key (not its secret), from `runstate key list`")
    _configure_command(revoke, _revoke)


def _configure_command(parser: argparse.ArgumentParser, run: object) -> None:
    parser.add_argument("--space", metavar="ID", help="ID of the space [RUNSTATE_SPACE_ID]")
    configure_operator_command(parser, run)


def _path(connection: Connection, key_id: str | None = None) -> str:
    if connection.space_id is None:
        raise CommandError(
            "no space selected: pass --space or set RUNSTATE_SPACE_ID; run `runstate space list` to see the IDs",
            EXIT_USAGE,
        )
    path = f"/admin/v1/spaces/{_quote_id(connection.space_id)}/keys"
    return path if key_id is None else f"{path}/{_quote_id(key_id)}"


def _quote_id(id_: str) -> str:
    # Preserve bytes that are not valid UTF-8, so that the node reports the invalid ID.
    return quote(id_, safe="", errors="surrogateescape")


def _create(arguments: argparse.Namespace) -> int:
    body: dict[str, object] = {}
    if arguments.permissions is not None:
        body["permissions"] = [word.strip() for word in arguments.permissions.split(",")]
    if arguments.name:
        body["name"] = arguments.name
    if arguments.expires_at:
        body["expiresAt"] = arguments.expires_at
    connection = find_connection(arguments)
    created = new_key(connection, _path(connection), body)
    if arguments.json:
        print(json.dumps(created, indent=2))
        return 0
    print(created["key"])
    print(
        f"id {created['id']}, permissions {', '.join(created['permissions'])}; the secret will not be shown again",
        file=sys.stderr,
    )
    return 0


def _rotate(arguments: argparse.Namespace) -> int:
    body: dict[str, object] = {"overlapSeconds": arguments.overlap}
    if arguments.expires_at:
        body["expiresAt"] = arguments.expires_at
    connection = find_connection(arguments)
    created = new_key(connection, _path(connection, arguments.key_id) + "/rotate", body)
    if arguments.json:
        print(json.dumps(created, indent=2))
        return 0
    print(created["key"])
    print(
        f"id {created['id']}; the secret will not be shown again. {created['replaces']} expires at "
        f"{created['replacedExpiresAt']}",
        file=sys.stderr,
    )
    return 0


def _list(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    keys = operator_list(connection, _path(connection), "keys")
    if arguments.json:
        print(json.dumps(keys, indent=2))
        return 0
    rows = [
        (key["id"], key["name"], ",".join(key["permissions"]), key["createdAt"], key["expiresAt"], key["lastUsedAt"])
        for key in keys
    ]
    print(table(("ID", "NAME", "PERMISSIONS", "CREATED", "EXPIRES", "LAST USED"), rows))
    return 0


def _revoke(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    response = operator_call(connection, "DELETE", _path(connection, arguments.key_id))
    print(json.dumps(response, indent=2) if arguments.json else f"{arguments.key_id} revoked")
    return 0
