"""`runstate restore`: create a new cluster from a backup, in the data directory of a stopped node.

The new cluster has the members listed in the node's configuration, so a restore can also change the cluster's size.
"""

import argparse
import asyncio

from runstate_api.cli.client.backup_io import STDOUT, open_backup
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_api.cli.node.quiet_period import UNDETECTED, add_quiet_period
lazy from runstate_api.cli.node.restore_guard import reason_to_skip, require_no_cluster
lazy from runstate_cluster.bootstrap.force_new_cluster import ReplicaSummary
lazy from runstate_cluster.bootstrap.restore import BackupError, restore_cluster
lazy from runstate_cluster.config.node_config import NodeConfig
lazy from runstate_cluster.runtime.failpoints import Failpoints

WAIT_SECONDS = 30
WAIT_SECONDS_MAX = 86_400


def register(commands: Commands) -> None:
    parser = commands.add_parser(
        "restore",
        help="create a new cluster from a backup",
        description="Create a new cluster from a backup. Stop the old cluster first. Run this command on one node's "
        "machine, with that node's configuration and an empty data directory, before you start the node. The "
        "configuration determines the members. The other nodes start with empty data directories and join "
        "automatically. The new cluster has all data in the backup, including API keys. Leases are void, and writes "
        "made after the backup are lost. IDs and generations are never reused. The command restores nothing if a "
        "node in `peers` belongs to a cluster, or if a member of one calls this node or another empty one. "
        f"{UNDETECTED} Without --if-empty, it also ignores nodes in `peers` that it cannot reach.",
    )
    parser.add_argument("file", metavar="FILE", help="backup file, or - for standard input")
    parser.add_argument(
        "--if-empty",
        action="store_true",
        help="restore only on the node with the lowest ID, and only if it is empty and all other nodes are running and "
        "empty; exit with 0 and change nothing if a cluster is detected. You can run it before every start of every "
        "node, provided that `peers` lists every member",
    )
    parser.add_argument(
        "--wait",
        type=whole_seconds,
        metavar="DURATION",
        help=f"with --if-empty, how long to wait for FILE and the other nodes (default: {WAIT_SECONDS} seconds)",
    )
    add_quiet_period(parser)
    add_node_options(parser)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    if arguments.wait is not None and not (arguments.if_empty and 0 <= arguments.wait <= WAIT_SECONDS_MAX):
        raise CommandError(f"--wait needs --if-empty, and must be 0 to {WAIT_SECONDS_MAX} seconds", EXIT_USAGE)
    if arguments.if_empty and arguments.file == STDOUT:
        raise CommandError("--if-empty cannot read standard input: pass the path of the backup", EXIT_USAGE)
    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    if arguments.if_empty:
        wait_seconds = WAIT_SECONDS if arguments.wait is None else arguments.wait
        if reason := reason_to_skip(arguments.file, config, wait_seconds, arguments.quiet_period):
            print(f"Nothing to restore: {reason}.")
            return 0
    restored = restore(arguments.file, config, 0 if arguments.if_empty else arguments.quiet_period)
    print(
        f"Restored {restored.node_id} in {config.data} as the new cluster {restored.cluster_id}, entry "
        f"{restored.last_index}."
    )
    if arguments.if_empty:
        return 0
    print("Next steps:")
    print(f"  1. Start {restored.node_id} with the same configuration. It serves requests immediately.")
    if restored.others:
        print(f"  2. Start {', '.join(restored.others)} with empty data directories. They join automatically.")
        print("  3. Wait until `runstate status` shows no learners and exits with 0.")
    return 0


def restore(file: str, config: NodeConfig, quiet_seconds: float) -> ReplicaSummary:
    """Restore the backup into this node's data directory. Raises CommandError.

    Unless `quiet_seconds` is 0, first look for a running cluster for that long.
    """
    points, archive = Failpoints(config.failpoints), config.journal_archive
    with open_backup(file) as source:
        if quiet_seconds:
            require_no_cluster(config, quiet_seconds)
        task = restore_cluster(source, config.data, config.id, list(config.peers), archive=archive, points=points)
        try:
            return asyncio.run(task)
        except BackupError as error:
            raise CommandError(f"failed to restore the backup: {error}") from None
