"""`runstate org`: manage organizations (tenants) and their plans through the operator API."""

import argparse
import json
from typing import Any
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call, operator_list
from runstate_api.cli.client.settings import configure_operator_command, find_connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands

PATH = "/admin/v1/organizations"
# Maps each flag to its plan field and help text.
LIMITS = {
    "operations": ("operationsPerMonth", "operations per UTC month"),
    "agents": ("agentsAtOnce", "agents holding a lease at the same time"),
    "spaces": ("spaces", "spaces"),
    "retention-days": ("retentionDays", "days of retention for events and finished work"),
    "payload-bytes": ("payloadBytes", "bytes per payload (up to 65536)"),
}


def register(commands: Commands) -> None:
    org = commands.add_parser("org", help="manage organizations (tenants) and their plans").add_subparsers(
        metavar="ACTION", required=True
    )
    create = org.add_parser("create", help="create an organization and print its ID")
    create.add_argument("name", metavar="NAME", help="display name, 1 to 256 characters")
    _add_limit_options(create)
    configure_operator_command(create, _create)

    configure_operator_command(org.add_parser("list", help="list organizations with their usage and limits"), _list)

    show = org.add_parser("show", help="show an organization's usage by space")
    configure_operator_command(_add_id(show), _show)

    change = org.add_parser("change", help="change an organization's name or limits; omitted limits are unchanged")
    change.add_argument("--name", metavar="NAME", help="new display name")
    _add_limit_options(change)
    configure_operator_command(_add_id(change), _change)

    for word, suspended, help_ in (
        ("suspend", True, "reject all requests to an organization's spaces"),
        ("resume", False, "resume a suspended organization"),
    ):
        configure_operator_command(_add_id(org.add_parser(word, help=help_)), _change, suspended=suspended)


def _add_id(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    parser.add_argument("id", metavar="ORGANIZATION_ID", help="ID of the organization, from `runstate org list`")
    return parser


def _add_limit_options(parser: argparse.ArgumentParser) -> None:
    for flag, (field, what) in LIMITS.items():
        parser.add_argument(
            f"--{flag}",
            dest=field,
            metavar="N",
            type=_parse_limit,
            help=f"allow at most N {what}; `none` means unlimited",
        )


def _parse_limit(text: str) -> int | str:
    return text if text == "none" else int(text)


def _limits_from_flags(arguments: argparse.Namespace) -> dict[str, int | str]:
    found = {field: getattr(arguments, field, None) for field, _ in LIMITS.values()}
    return {field: bound for field, bound in found.items() if bound is not None}


def _without_unlimited(bounds: dict[str, Any]) -> dict[str, int]:
    return {field: bound for field, bound in bounds.items() if bound not in (None, "none")}


def _create(arguments: argparse.Namespace) -> int:
    body = {"name": arguments.name, "plan": _without_unlimited(_limits_from_flags(arguments))}
    created = operator_call(find_connection(arguments), "POST", PATH, body)
    print(json.dumps(created, indent=2) if arguments.json else created["id"])
    return 0


def _change(arguments: argparse.Namespace) -> int:
    connection, given = find_connection(arguments), _limits_from_flags(arguments)
    body: dict[str, Any] = {}
    if getattr(arguments, "name", None) is not None:
        body["name"] = arguments.name
    if hasattr(arguments, "suspended"):
        body["suspended"] = arguments.suspended
    if given:
        body["bounds"] = given
    if not body:
        raise CommandError("nothing to change: pass --name or a limit such as --agents", EXIT_USAGE)
    changed = operator_call(connection, "PATCH", _path(arguments), body)
    plan = ", ".join(f"{field} {bound}" for field, bound in _without_unlimited(changed["plan"]).items()) or "no limits"
    state = " (suspended)" if changed["suspended"] else ""
    print(json.dumps(changed, indent=2) if arguments.json else f"{changed['id']}{state}: {plan}")
    return 0


def _list(arguments: argparse.Namespace) -> int:
    rows = operator_list(find_connection(arguments), "/admin/v1/usage", "organizations")
    print(json.dumps(rows, indent=2) if arguments.json else usage_table(rows))
    return 0


def _show(arguments: argparse.Namespace) -> int:
    connection, path = find_connection(arguments), f"{_path(arguments)}/usage"
    spaces = operator_list(connection, path, "spaces")
    organization = operator_call(connection, "GET", f"{path}?limit=1")["organization"]
    if arguments.json:
        print(json.dumps({"organization": organization, "spaces": spaces}, indent=2))
        return 0
    rows = [(one["id"], one["name"], one["operations"], one["records"], one["bytes"]) for one in spaces]
    print(usage_table([organization]), table(("SPACE", "NAME", "OPERATIONS", "RECORDS", "BYTES"), rows), sep="\n\n")
    return 0


def _path(arguments: argparse.Namespace) -> str:
    return f"{PATH}/{quote(arguments.id, safe='', errors='surrogateescape')}"


def usage_table(organizations: list[dict[str, Any]]) -> str:
    """Format each organization's usage and limits. The operation count covers the current month."""
    rows = [
        (
            one["id"],
            one["name"],
            "suspended" if one["suspended"] else "",
            *[_format_usage(one[what]) for what in ("operations", "agents", "spaces")],
            one["resetsAt"][:10],
        )
        for one in organizations
    ]
    return table(("ID", "NAME", "STATE", "OPERATIONS", "AGENTS", "SPACES", "RESETS"), rows)


def _format_usage(used: dict[str, Any]) -> str:
    return str(used["used"]) if used["limit"] is None else f"{used['used']} of {used['limit']}"
