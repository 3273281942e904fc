"""`runstate key`: the API keys of a space, through the operator API.

A key's secret is shown once, by `create` or `rotate`, on standard output alone; nothing stores or logs it here.
"""

import argparse
import json
import sys
from typing import TYPE_CHECKING
from urllib.parse import quote

from runstate_api.cli.client.http import new_key, operator_call, operator_list
from runstate_api.cli.client.settings import Connection, calls_operator, find_connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_statemachine.core.declarations import Permission
from runstate_statemachine.tenancy.api_keys import OVERLAP_SECONDS_DEFAULT

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

PERMISSIONS = [str(permission) for permission in Permission]


def register(commands: "Commands") -> None:
    key = commands.add_parser("key", help="create, list, rotate and revoke API keys").add_subparsers(
        metavar="ACTION", required=True
    )

    create = key.add_parser("create", help="create a key and print its secret, once")
    create.add_argument("--name", metavar="NAME", help="for people")
    create.add_argument(
        "--permissions",
        metavar="LIST",
        help=f"of {', '.join(PERMISSIONS)} (default: all but admin)",
    )
    create.add_argument("--expires-at", metavar="TIME", help="RFC 3339, for example 2030-01-31T12:00:00Z")
    _finish(create, _create)

    _finish(key.add_parser("list", help="list the keys of a space, without secrets"), _list)

    rotate = key.add_parser(
        "rotate",
        help="create a key in place of another, which goes on for a while",
        description="Prints the secret of the new key, once. Both work until the old one ends: give the new one to "
        "everybody who has the old one before that.",
    )
    rotate.add_argument("key_id", metavar="KEY_ID", help="of the old key, as `runstate key list` shows it")
    rotate.add_argument(
        "--overlap",
        type=int,
        default=OVERLAP_SECONDS_DEFAULT,
        metavar="SECONDS",
        help="for which the old key goes on (default: %(default)s, a day)",
    )
    rotate.add_argument("--expires-at", metavar="TIME", help="of the new key; needed if the old one has an end")
    _finish(rotate, _rotate)

    revoke = key.add_parser("revoke", help="end a key for good")
    revoke.add_argument("key_id", metavar="KEY_ID", help="as `runstate key list` shows it; not the secret")
    _finish(revoke, _revoke)


def _finish(parser: argparse.ArgumentParser, run: object) -> None:
    parser.add_argument("--space", metavar="ID", help="of this space [RUNSTATE_SPACE_ID]")
    calls_operator(parser, run)


def _path(connection: Connection, key_id: str | None = None) -> str:
    if connection.space_id is None:
        raise CommandError(
            "which space? Give --space or set RUNSTATE_SPACE_ID; `runstate space list` shows them", EXIT_USAGE
        )
    path = f"/admin/v1/spaces/{_quoted(connection.space_id)}/keys"
    return path if key_id is None else f"{path}/{_quoted(key_id)}"


def _quoted(id_: str) -> str:
    # What the terminal gave that is no UTF-8 goes as it came: the node says what is wrong with it.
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
    made = new_key(connection, _path(connection), body)
    if arguments.json:
        print(json.dumps(made, indent=2))
        return 0
    print(made["key"])
    print(f"id {made['id']}, permissions {', '.join(made['permissions'])}; the key is not shown again", file=sys.stderr)
    return 0


def _rotate(arguments: argparse.Namespace) -> int:
    body: dict[str, object] = {"overlapSeconds": arguments.overlap}
    if arguments.expires_at:
        body["expiresAt"] = arguments.expires_at
    connection = find_connection(arguments)
    made = new_key(connection, _path(connection, arguments.key_id) + "/rotate", body)
    if arguments.json:
        print(json.dumps(made, indent=2))
        return 0
    print(made["key"])
    print(
        f"id {made['id']}; the key is not shown again, and {made['replaces']} ends at {made['replacedExpiresAt']}",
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
        (
            key["id"],
            key["name"],
            ",".join(key["permissions"]),
            key["createdAt"],
            key["expiresAt"],
            key.get("lastUsedAt"),  # not told by an older node
        )
        for key in keys
    ]
    print(table(("ID", "NAME", "PERMISSIONS", "CREATED", "EXPIRES", "USED"), rows))
    return 0


def _revoke(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    answer = operator_call(connection, "DELETE", _path(connection, arguments.key_id))
    print(json.dumps(answer, indent=2) if arguments.json else f"{arguments.key_id} is revoked")
    return 0
