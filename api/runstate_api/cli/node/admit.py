"""`runstate node admit`: promote a node that lost its disk from learner to voter.

The cluster removes the old incarnation from the voters immediately, and adds the new one when it has caught up. The
command waits for that, but the promotion still completes if the wait times out.
"""

import argparse
import json
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.members import wait_until_voter
from runstate_api.cli.client.settings import configure_operator_command, find_connection
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.types import Commands

WAIT_SECONDS = 60


def register(actions: Commands) -> None:
    admit = actions.add_parser(
        "admit",
        help="promote a node with a new disk from learner to voter",
        description="Promote a node that restarted with an empty data directory from learner to voter. A learner "
        "replicates the log but does not count towards the quorum. The node's old disk is excluded immediately. The "
        "command then waits until the node has caught up and is a voter. Replace only one node at a time.",
    )
    admit.add_argument("node_id", metavar="NODE", help="ID of the node")
    admit.add_argument(
        "--wait",
        type=whole_seconds,
        default=WAIT_SECONDS,
        metavar="DURATION",
        help="how long to wait for the promotion, such as 90 or 5m (default: %(default)s seconds)",
    )
    configure_operator_command(admit, _run)


def _run(arguments: argparse.Namespace) -> int:
    connection, node_id = find_connection(arguments), arguments.node_id
    path = f"/admin/v1/cluster/nodes/{quote(node_id, safe='')}/admit"
    admitted = operator_call(connection, "POST", path, {})
    if not admitted["counts"]:
        wait_until_voter(connection, node_id, arguments.wait)
        admitted["counts"] = True
    if arguments.json:
        print(json.dumps(admitted, indent=2))
    else:
        print(f"{admitted['nodeId']} is a voter with incarnation {admitted['incarnation']}")
    return 0
