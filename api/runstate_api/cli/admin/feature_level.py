"""`runstate cluster feature-level`: which release's features the cluster uses, and has it use those of a newer one.

While nodes of two releases work together the cluster does what the older one does. Once all run the new release, an
operator raises the level; the cluster refuses that while a member is older. There is no way back.
"""

import argparse
import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.settings import calls_operator, find_connection

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(actions: "Commands") -> None:
    level = actions.add_parser(
        "feature-level",
        help="show which release's features the cluster uses, or use those of a newer one",
        description="While nodes of two releases work together, the cluster does what the older one does. When all run "
        "the new release, raise the level. There is no way back: older releases can run none of the nodes then.",
    )
    level.add_argument("level", metavar="LEVEL", nargs="?", type=int, help="use all up to this level from now on")
    calls_operator(level, _run)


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
        print(f"{member['id']}: {_build(member)}")
    if step := _last_step(view):
        print(step)
    return 0


def upgrade_of(view: Mapping[str, Any]) -> str:
    """What there is to know of an upgrade, "" when there is none. view: of the cluster, as the operator API has it."""
    builds = {(member["featureLevel"], member["release"]) for member in view["members"]} - {(None, None)}
    if len(builds) > 1:
        return "the nodes run different releases: `runstate cluster feature-level` tells which"
    return _last_step(view)


def _last_step(view: Mapping[str, Any]) -> str:
    """What is left to do once all nodes run a newer release."""
    levels = [member["featureLevel"] for member in view["members"]]
    if None in levels or min(levels) <= view["featureLevel"]:
        return ""
    return (
        f"all nodes know feature level {min(levels)}, the cluster uses {view['featureLevel']}: "
        f"`runstate cluster feature-level {min(levels)}` has it use what is new, for good"
    )


def _build(member: Mapping[str, Any]) -> str:
    if member["featureLevel"] is None:
        return "not connected"
    release = f"release {member['release']}, " if member["release"] else ""
    return f"{release}knows levels up to {member['featureLevel']}"
