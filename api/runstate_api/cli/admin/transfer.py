"""`runstate transfer`: transfer leadership, for example before maintenance or when the leader's disk is nearly full."""

import argparse
import json

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.settings import configure_operator_command, find_connection
from runstate_api.cli.core.types import Commands


def register(commands: Commands) -> None:
    transfer = commands.add_parser(
        "transfer",
        help="transfer leadership to another node",
        description="Transfer leadership to another node. Requests wait briefly during the transfer, and none are "
        "lost. If the transfer fails, the current leader continues. `runstate transfer` is a short form of `runstate "
        "cluster transfer`.",
    )
    transfer.add_argument(
        "node_id", metavar="NODE", nargs="?", help="ID of the new leader (default: the most up-to-date follower)"
    )
    configure_operator_command(transfer, _run)


def _run(arguments: argparse.Namespace) -> int:
    body = {} if arguments.node_id is None else {"nodeId": arguments.node_id}
    response = operator_call(find_connection(arguments), "POST", "/admin/v1/cluster/transfer", body)
    if arguments.json:
        print(json.dumps(response, indent=2))
    else:
        print(f"{response['leader']} is the leader in term {response['term']}")
    return 0
