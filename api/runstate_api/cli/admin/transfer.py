"""`runstate transfer`: has leadership handed over, before a machine is serviced or when the leader's disk is low.

Requests wait for the moment that it takes; nothing is lost. When nobody takes over the old leader leads on, and the
command says so.
"""

import argparse
import json
from typing import TYPE_CHECKING

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.settings import calls_operator, find_connection

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    transfer = commands.add_parser(
        "transfer",
        help="hand leadership over to another node",
        description="Requests wait for the moment that it takes; nothing is lost. When nobody takes over, the old "
        "leader leads on.",
    )
    transfer.add_argument(
        "node_id", metavar="NODE", nargs="?", help="who shall lead (default: the follower that is furthest)"
    )
    calls_operator(transfer, _run)


def _run(arguments: argparse.Namespace) -> int:
    body = {} if arguments.node_id is None else {"nodeId": arguments.node_id}
    led = operator_call(find_connection(arguments), "POST", "/admin/v1/cluster/transfer", body)
    if arguments.json:
        print(json.dumps(led, indent=2))
    else:
        print(f"{led['leader']} leads, in term {led['term']}")
    return 0
