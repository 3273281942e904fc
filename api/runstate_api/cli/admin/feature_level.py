"""`runstate cluster feature-level`: show or raise the cluster's feature level.

During a rolling upgrade, the cluster behaves like the older release. The operator raises the level once every node runs
the new release, and the cluster rejects the request until then. Raising the level is irreversible.
"""

import argparse
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.settings import configure_operator_command, find_connection

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(actions: Commands) -> None:
    level = actions.add_parser(
        "feature-level",
        help="show or raise the feature level",
        description="Show or raise the cluster's feature level. During a rolling upgrade, the cluster behaves like "
        "the older release. Raise the level once every node runs the new release. This is irreversible: older "
        "releases then refuse to start on the data. A higher level can also purge ended runs early, if a space or the "
        "nodes' memory is nearly full; see the upgrade guide.",
    )
    level.add_argument(
        "level",
        metavar="LEVEL",
        nargs="?",
        type=int,
        help="level to raise the cluster to (default: show the current level)",
    )
    configure_operator_command(level, _run)


def _run(arguments: argparse.Namespace) -> int:
    connection = find_connection(arguments)
    if arguments.level is not None:
        wanted = {"featureLevel": arguments.level}
        raised = operator_call(connection, "POST", "/admin/v1/cluster/feature-level", wanted)
        print(json.dumps(raised, indent=2) if arguments.json else f"the cluster uses feature level {arguments.level}")
        return 0
    view = operator_call(connection, "GET", "/admin/v1/cluster")
    known = {member["id"]: member["featureLevel"] for member in view["members"]}
    if arguments.json:
        print(json.dumps({"featureLevel": view["featureLevel"], "known": known}, indent=2))
        return 0
    print(f"the cluster uses feature level {view['featureLevel']}")
    for member in view["members"]:
        print(f"{member['id']}: {_describe_build(member)}")
    if step := _raise_advice(view):
        print(step)
    return 0


def describe_upgrade(view: Mapping[str, Any]) -> str:
    """Describe an unfinished upgrade, or return "" if there is none. `view` is the body of `GET /admin/v1/cluster`."""
    builds = {(member["featureLevel"], member["release"]) for member in view["members"]} - {(None, None)}
    if len(builds) > 1:
        return "the nodes run different releases; run `runstate cluster feature-level` for details"
    return _raise_advice(view)


def _raise_advice(view: Mapping[str, Any]) -> str:
    """Return advice to raise the feature level if every node supports a higher one, and "" otherwise."""
    levels = [member["featureLevel"] for member in view["members"]]
    if None in levels or min(levels) <= view["featureLevel"]:
        return ""
    return (
        f"all nodes support feature level {min(levels)}, but the cluster uses {view['featureLevel']}; "
        f"run `runstate cluster feature-level {min(levels)}` to raise it (irreversible)"
    )


def _describe_build(member: Mapping[str, Any]) -> str:
    if member["featureLevel"] is None:
        return "not connected"
    release = f"release {member['release']}, " if member["release"] else ""
    return f"{release}supports levels up to {member['featureLevel']}"
