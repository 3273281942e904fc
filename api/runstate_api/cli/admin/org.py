"""`runstate org`: organizations, their plans and what they use of them, through the operator API."""

import argparse
import json
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call, operator_list
from runstate_api.cli.client.settings import calls_operator, find_connection
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

PATH = "/admin/v1/organizations"
# Flag to field of a plan, and what it bounds.
BOUNDS = {
    "operations": ("operationsPerMonth", "operations a month, of UTC"),
    "agents": ("agentsAtOnce", "agents that hold something at the same time"),
    "spaces": ("spaces", "spaces"),
    "retention-days": ("retentionDays", "days for which what has finished is kept"),
    "payload-bytes": ("payloadBytes", "bytes of a payload, at most 65536"),
}


def register(commands: "Commands") -> None:
    org = commands.add_parser("org", help="organizations, their plans and what they use").add_subparsers(
        metavar="ACTION", required=True
    )
    create = org.add_parser("create", help="create an organization and print its id")
    create.add_argument("name", metavar="NAME", help="for people; 1 to 256 characters")
    _add_bounds(create)
    calls_operator(create, _create)

    calls_operator(org.add_parser("list", help="list all organizations with what they use of their plans"), _list)

    show = org.add_parser("show", help="what the spaces of an organization use")
    calls_operator(_add_id(show), _show)

    change = org.add_parser("change", help="change a plan or a name; bounds that are not given stay")
    change.add_argument("--name", metavar="NAME", help="another name")
    _add_bounds(change)
    calls_operator(_add_id(change), _change)

    for word, suspended, help_ in (
        ("suspend", True, "let nobody into any space of an organization"),
        ("resume", False, "open the spaces of an organization again"),
    ):
        calls_operator(_add_id(org.add_parser(word, help=help_)), _change, suspended=suspended)


def _add_id(parser: argparse.ArgumentParser) -> argparse.ArgumentParser:
    parser.add_argument("id", metavar="ORGANIZATION_ID", help="as `runstate org list` shows it")
    return parser


def _add_bounds(parser: argparse.ArgumentParser) -> None:
    for flag, (field, what) in BOUNDS.items():
        parser.add_argument(f"--{flag}", dest=field, metavar="N", type=_bound, help=f"at most N {what}; or none")


def _bound(text: str) -> int | str:
    return text if text == "none" else int(text)


def _given(arguments: argparse.Namespace) -> dict[str, int | str]:
    found = {field: getattr(arguments, field, None) for field, _ in BOUNDS.values()}
    return {field: bound for field, bound in found.items() if bound is not None}


def _bounded(bounds: dict[str, Any]) -> dict[str, int]:
    return {field: bound for field, bound in bounds.items() if bound not in (None, "none")}


def _create(arguments: argparse.Namespace) -> int:
    body = {"name": arguments.name, "plan": _bounded(_given(arguments))}
    made = operator_call(find_connection(arguments), "POST", PATH, body)
    print(json.dumps(made, indent=2) if arguments.json else made["id"])
    return 0


def _change(arguments: argparse.Namespace) -> int:
    connection, given = find_connection(arguments), _given(arguments)
    body: dict[str, Any] = {}
    if getattr(arguments, "name", None) is not None:
        body["name"] = arguments.name
    if hasattr(arguments, "suspended"):
        body["suspended"] = arguments.suspended
    if given:
        body["bounds"] = given
    if not body:
        raise CommandError("nothing to change: give --name or a bound, see --help", EXIT_USAGE)
    changed = operator_call(connection, "PATCH", _path(arguments), body)
    plan = ", ".join(f"{field} {bound}" for field, bound in _bounded(changed["plan"]).items()) or "no bounds"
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
    """What each organization uses of its plan; operations are those of the month that ends at the time given."""
    rows = [
        (
            one["id"],
            one["name"],
            "suspended" if one["suspended"] else "",
            *[_of(one[what]) for what in ("operations", "agents", "spaces")],
            one["resetsAt"][:10],
        )
        for one in organizations
    ]
    return table(("ID", "NAME", "STATE", "OPERATIONS", "AGENTS", "SPACES", "MONTH ENDS"), rows)


def _of(used: dict[str, Any]) -> str:
    return str(used["used"]) if used["limit"] is None else f"{used['used']} of {used['limit']}"
