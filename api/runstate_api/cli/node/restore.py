"""`runstate restore`: makes a new cluster of a backup, on one node, while no node runs there.

Of as many members as the node's configuration lists, so it is also how a cluster of one node becomes one of three.
"""

import argparse
import asyncio
from typing import TYPE_CHECKING

from runstate_api.cli.client.backup_io import opened
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands
    from runstate_cluster.bootstrap.force_new_cluster import ReplicaSummary
    from runstate_cluster.config.node_config import NodeConfig


def register(commands: "Commands") -> None:
    parser = commands.add_parser(
        "restore",
        help="make a new cluster of a backup",
        description="Run it on the machine of one node, with that node's configuration and an empty data directory, "
        "before the node is started. The members of the new cluster are those that the configuration lists; the "
        "others start with empty directories as well and join by themselves. The new cluster has everything that the "
        "backup has, keys too. Whoever held something then holds it no more, and what was done after the backup is "
        "gone; no id and no generation is given twice. Stop the old cluster first if any of it runs.",
    )
    parser.add_argument("file", metavar="FILE", help="a backup; - is standard input")
    add_node_options(parser)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    made = restore(arguments.file, config)
    print(f"{config.data} holds {made.node_id} of the new cluster {made.cluster_id}, entry {made.last_index}. Next:")
    print(f"  1. Start {made.node_id} with the same configuration. It serves at once.")
    if made.others:
        print(f"  2. Start {', '.join(made.others)} with empty data directories. They join by themselves.")
        print("  3. `runstate status` until nobody is said not to count.")
    return 0


def restore(file: str, config: "NodeConfig") -> "ReplicaSummary":
    """Make a cluster of the backup, on the data directory of this node. Raises CommandError."""
    from runstate_cluster.bootstrap.restore import BackupError, restore_cluster
    from runstate_cluster.runtime.failpoints import Failpoints

    points, archive = Failpoints(config.failpoints), config.journal_archive
    with opened(file) as source:
        making = restore_cluster(source, config.data, config.id, list(config.peers), archive=archive, points=points)
        try:
            return asyncio.run(making)
        except BackupError as error:
            raise CommandError(f"nothing was restored: {error}") from None
