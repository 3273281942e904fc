"""`runstate recover`: recover from quorum loss by creating a new cluster from one surviving node.

This can lose acknowledged writes, so the command does a dry run unless a flag accepts that risk.
"""

import argparse
import asyncio

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config
lazy from runstate_cluster.bootstrap.force_new_cluster import (
    RecoveryError,
    ReplicaSummary,
    inspect_replica,
    recover_cluster,
)
lazy from runstate_cluster.runtime.failpoints import Failpoints

ACCEPT_FLAG = "--accept-loss-of-acknowledged-writes"


def register(commands: Commands) -> None:
    parser = commands.add_parser(
        "recover",
        help="recover from permanent quorum loss (may lose acknowledged writes)",
        description="Create a new cluster from one surviving node after a majority of the disks is permanently lost. "
        "This is a last resort: acknowledged writes that this node never received are LOST, and there is no way to "
        "list them. Stop the node, then run this command on its machine with its configuration. If several nodes "
        "survive, choose the one with the highest term, then the highest entry. The new cluster has a new ID, and the "
        "other nodes join it with empty data directories. Never run it if a majority may come back, because two "
        "clusters would then serve different data. Without the flag below, it does a dry run.",
    )
    parser.add_argument(
        ACCEPT_FLAG,
        dest="accepted",
        action="store_true",
        help="perform the recovery, accepting that acknowledged writes may be lost",
    )
    add_node_options(parser)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    try:
        if not arguments.accepted:
            replica = asyncio.run(inspect_replica(config.data, config.id))
            print(_format_dry_run(replica))
            raise CommandError(f"dry run: nothing was changed. To recover, pass {ACCEPT_FLAG}", EXIT_USAGE)
        recovered = asyncio.run(recover_cluster(config.data, config.id, Failpoints(config.failpoints)))
    except RecoveryError as error:
        raise CommandError(str(error)) from None
    print(_format_result(recovered))
    return 0


def _format_dry_run(replica: ReplicaSummary) -> str:
    others = _join_with_and(replica.others) or "other nodes"
    lines = [
        f"{replica.node_id} stores cluster {replica.cluster_id} up to log entry {replica.last_index} "
        f"(term {replica.last_term}).",
        f"Recovery creates a new cluster from this data, with {replica.node_id} as the only voter.",
        f"Acknowledged writes that reached only {others} will be permanently lost.",
    ]
    if replica.condemned is not None:
        lines.append(
            f"WARNING: the data of {replica.node_id} is OUTDATED or has DIVERGED ({replica.condemned}). Look for a "
            f"newer copy, or for the data of {others}, first."
        )
    if not replica.counted:
        lines.append(
            f"WARNING: according to its log, {replica.node_id} never became a voter with this data directory, so it "
            f"may be missing most of the data. Look for the data of {_join_with_and(list(replica.members))} first."
        )
    return "\n".join(lines)


def _format_result(recovered: ReplicaSummary) -> str:
    lines = [
        f"Recovered as cluster {recovered.cluster_id} with {recovered.node_id} as the only voter: entry "
        f"{recovered.last_index}, epoch {recovered.epoch}.",
        "Acknowledged writes that had not reached this node are lost. Next steps:",
        f"  1. Start {recovered.node_id} with the same configuration. It serves requests immediately.",
    ]
    if recovered.others:
        lines += [
            f"  2. On the machines of {_join_with_and(recovered.others)}: move the data directory aside, "
            "even if it is intact, and start the node. It joins automatically.",
            "  3. Wait until `runstate status` shows no learners and exits with 0.",
        ]
    return "\n".join([*lines, "The new cluster rejects nodes that still have the old cluster's data."])


def _join_with_and(names: list[str]) -> str:
    return " and ".join((", ".join(names[:-1]), names[-1])) if len(names) > 1 else "".join(names)
