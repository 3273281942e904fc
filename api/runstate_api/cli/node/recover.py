"""`runstate recover`: makes a new cluster of the only copy that is left, when a majority of the disks is lost.

The last resort. It may lose what was acknowledged, so it does nothing without a flag that says so, and tells first what
it has found.
"""

import argparse
import asyncio
from typing import TYPE_CHECKING

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands
    from runstate_cluster.bootstrap.force_new_cluster import ReplicaSummary

ACCEPT_FLAG = "--accept-loss-of-acknowledged-writes"


def register(commands: "Commands") -> None:
    parser = commands.add_parser(
        "recover",
        help="LAST RESORT: make a new cluster of the only copy that is left",
        description="For a cluster that lost the disks of a majority for good. Run it on the machine of the node that "
        "is left, with that node's configuration, while the node is stopped; of several nodes, on the one whose log "
        "goes furthest. What the lost disks had acknowledged and this one never got is GONE, and nobody can tell what "
        "that was. Everything that this node has becomes a new cluster with a new id; the other nodes join it with "
        "empty data directories. Never run it while a majority may come back: both clusters would serve, and differ. "
        "Without the flag below it changes nothing and tells what it finds.",
    )
    parser.add_argument(
        ACCEPT_FLAG,
        dest="accepted",
        action="store_true",
        help="do it: writes that were acknowledged to clients may be lost with the other disks",
    )
    add_node_options(parser)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    from runstate_cluster.bootstrap.force_new_cluster import RecoveryError, inspect_replica, recover_cluster
    from runstate_cluster.runtime.failpoints import Failpoints

    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    try:
        if not arguments.accepted:
            found = asyncio.run(inspect_replica(config.data, config.id))
            print(_found(found))
            raise CommandError(f"nothing was changed. To do it, give {ACCEPT_FLAG}", EXIT_USAGE)
        made = asyncio.run(recover_cluster(config.data, config.id, Failpoints(config.failpoints)))
    except RecoveryError as error:
        raise CommandError(str(error)) from None
    print(_made(made))
    return 0


def _found(found: "ReplicaSummary") -> str:
    lines = [
        f"{found.node_id} has cluster {found.cluster_id} up to entry {found.last_index} of term {found.last_term}.",
        f"Recovering makes a new cluster of it in which {found.node_id} alone counts.",
        f"What {_and(found.others)} acknowledged behind that entry is lost for good.",
    ]
    if found.condemned is not None:
        lines.append(
            f"WARNING: this disk of {found.node_id} is an OLDER COPY or keeps WRONG RECORDS ({found.condemned}). Look "
            f"for a later copy, and for a disk of {_and(found.others)}, first."
        )
    if not found.counted:
        lines.append(
            f"WARNING: as far as its log goes this disk of {found.node_id} never counted. It was joining, and may lack "
            f"nearly everything. Look for a disk of {_and(list(found.members))} first."
        )
    return "\n".join(lines)


def _made(made: "ReplicaSummary") -> str:
    return "\n".join(
        (
            f"{made.node_id} is cluster {made.cluster_id} now, and alone counts in it: entry {made.last_index}, epoch "
            f"{made.epoch}.",
            "Acknowledged writes that it did not have are lost. Next:",
            f"  1. Start {made.node_id} with the same configuration. It serves at once.",
            f"  2. On the machines of {_and(made.others)}: move the data directory away, whatever is in it, and start "
            "the node. It joins by itself.",
            "  3. `runstate status` until nobody is said not to count.",
            "A node that comes back with a directory of the old cluster is refused by its id.",
        )
    )


def _and(names: list[str]) -> str:
    return " and ".join((", ".join(names[:-1]), names[-1])) if len(names) > 1 else "".join(names)
