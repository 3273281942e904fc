"""`runstate cluster feature-level`: show or raise the cluster's feature level.

During a rolling upgrade, the cluster behaves like the older release. The leader raises the level once every member is
connected and supports the new one. This command shows which members hold it back.
"""

import argparse
import json
from collections.abc import Mapping
from typing import Any

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.settings import configure_operator_command, find_connection
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL


def register(actions: Commands) -> None:
    level = actions.add_parser(
        "feature-level",
        help="show or raise the feature level",
        description="Show the cluster's feature level, and the highest level that each node supports. During a rolling "
        "upgrade, the cluster behaves like the older release. It raises its level by itself once every node is "
        "connected and supports the new one, unless the node option `max_feature_level` holds it back. With LEVEL, "
        "request the raise now, under the same conditions. A raise is irreversible: older releases then refuse to "
        "start on the data.",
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
    if step := describe_raise(view):
        print(step)
    return 0


def describe_upgrade(view: Mapping[str, Any]) -> str:
    """Describe an unfinished upgrade, or return "" if there is none. `view` is the body of `GET /admin/v1/cluster`."""
    if len({member["release"] for member in view["members"]} - {None}) > 1:
        return "the nodes run different releases; run `runstate cluster feature-level` for details"
    return describe_raise(view)


def describe_raise(view: Mapping[str, Any]) -> str:
    """Describe what the next raise of the feature level waits for, or return "" if none is due."""
    current = view["featureLevel"]
    supported = min(member["featureLevel"] or current for member in view["members"])
    if supported > current:
        return (
            f"all nodes support feature level {supported}, but the cluster uses {current}; if the leader does not "
            f"raise it within seconds, run `runstate cluster feature-level {supported}` (irreversible)"
        )
    if current >= FEATURE_LEVEL:
        return ""
    obstacles = [
        f"{member['id']}: {_describe_build(member)}"
        for member in view["members"]
        if (member["featureLevel"] or current) < FEATURE_LEVEL
    ]
    return (
        f"the cluster raises itself from feature level {current} to {FEATURE_LEVEL} once every node is connected, "
        f"upgraded and without the option `max_feature_level` ({'; '.join(obstacles)})"
    )


def _describe_build(member: Mapping[str, Any]) -> str:
    if member["featureLevel"] is None:
        return "not connected"
    release = f"release {member['release']}, " if member["release"] else ""
    return f"{release}supports levels up to {member['featureLevel']}"
