"""`runstate member`: list, add and remove the members of a running cluster."""

import argparse
import json
from urllib.parse import quote

from runstate_api.cli.client.http import operator_call
from runstate_api.cli.client.members import Member, fetch_view, wait_until_gone, wait_until_voter
from runstate_api.cli.client.settings import configure_operator_command, find_connection
from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import table
from runstate_api.cli.core.types import Commands
from runstate_cluster.config.addresses import parse_address
from runstate_cluster.config.node_config import is_node_id

REMOVE_WAIT_SECONDS = 60
_NOT_ADMITTED = "not admitted"


def register(commands: Commands) -> None:
    member = commands.add_parser(
        "member",
        help="list, add or remove the nodes of a running cluster",
        description="List, add or remove the nodes of a running cluster. One change runs at a time. Clients keep "
        "their leases, as long as their endpoints include a member.",
    )
    actions = member.add_subparsers(metavar="ACTION", required=True)
    configure_operator_command(actions.add_parser("list", help="list the voters and learners"), _list)

    add = actions.add_parser(
        "add",
        help="add a node as a learner, which becomes a voter when it has caught up",
        description="Add a node as a learner, and print the options to start it with. The node needs an empty data "
        "directory, and may already be running. It becomes a voter automatically when it has caught up. To "
        "correct a learner's address, add it again.",
    )
    add.add_argument("node_id", metavar="NODE", help="ID of the new node")
    add.add_argument("address", metavar="HOST:PORT", help="peer address of the new node, such as 10.0.0.4:7080")
    _add_wait_option(add, "how long to wait until the node is a voter", 0)
    configure_operator_command(add, _add)

    remove = actions.add_parser(
        "remove",
        help="remove a node, which may be the leader",
        description="Remove a voter or a learner, running or not. A leader first transfers leadership, and the removed "
        "node exits. The command fails if the connected voters that remain would not form a quorum. First make "
        "sure that the clients' endpoints include a node that remains, or that they set RUNSTATE_DISCOVER_NODES=1.",
    )
    remove.add_argument("node_id", metavar="NODE", help="ID of the node")
    _add_wait_option(remove, "how long to wait until the node has left the member list", REMOVE_WAIT_SECONDS)
    configure_operator_command(remove, _remove)


def _add_wait_option(parser: argparse.ArgumentParser, what: str, default: int) -> None:
    help_text = f"{what}, such as 90 or 5m; 0 does not wait (default: %(default)s seconds)"
    parser.add_argument("--wait", type=whole_seconds, default=default, metavar="DURATION", help=help_text)


def _list(arguments: argparse.Namespace) -> int:
    view = fetch_view(find_connection(arguments))
    members = view["members"]
    if arguments.json:
        print(json.dumps({"members": members}, indent=2))
        return 0
    rows = [(m["id"], _membership(m), m["state"], m["peerAddress"], m["url"], m["lag"]) for m in members]
    print(table(("NODE", "MEMBERSHIP", "STATE", "PEER ADDRESS", "URL", "LAG"), rows))
    for member in members:
        if _membership(member) == _NOT_ADMITTED:
            print(f"\n{member['id']} has a new disk, and votes again after `runstate node admit {member['id']}`.")
    if view["leader"] is None:
        print(f"\n{view['node']} has no leader, so this list may be outdated.")
    return 0


def _membership(member: Member) -> str:
    listed: str = member["membership"]
    return _NOT_ADMITTED if listed == "voter" and member["counts"] is False else listed


def _add(arguments: argparse.Namespace) -> int:
    node_id, address = arguments.node_id, arguments.address
    if not is_node_id(node_id):
        raise CommandError(f"{node_id!r} is not a valid node ID: use 1 to 63 letters, digits, - and _", EXIT_USAGE)
    if parse_address(address) is None:
        raise CommandError(f"{address!r} is not a peer address: write HOST:PORT, such as 10.0.0.4:7080", EXIT_USAGE)
    connection = find_connection(arguments)
    view = fetch_view(connection)
    if any(member["id"] == node_id and _membership(member) == _NOT_ADMITTED for member in view["members"]):
        raise CommandError(f"{node_id} is already a member, but has a new disk: run `runstate node admit {node_id}`")
    added = operator_call(connection, "POST", "/admin/v1/cluster/members", {"nodeId": node_id, "peerAddress": address})
    if not added["counts"] and not arguments.json:
        print(f"Added {node_id} as a learner. It becomes a voter when it is running and has caught up.")
        print("Start it with an empty data directory and these options:\n")
        peers = "".join(f'  {name} = "{at}"\n' for name, at in added["peers"].items())
        print(f'  id = "{node_id}"\n\n  [peers]\n{peers}', flush=True)
    if not added["counts"] and arguments.wait:
        wait_until_voter(connection, node_id, arguments.wait)
        added["counts"] = True
    if arguments.json:
        print(json.dumps(added, indent=2))
    elif added["counts"]:
        print(f"{node_id} is a voter.")
    return 0


def _remove(arguments: argparse.Namespace) -> int:
    connection, node_id = find_connection(arguments), arguments.node_id
    removed = operator_call(connection, "POST", f"/admin/v1/cluster/members/{quote(node_id, safe='')}/remove", {})
    if arguments.wait:
        wait_until_gone(connection, node_id, arguments.wait)
    if arguments.json:
        print(json.dumps(removed, indent=2))
        return 0
    voters = removed["voters"]
    print(f"Removed {node_id}. Voters: {', '.join(voters)}. Take {node_id} out of your clients' RUNSTATE_ENDPOINTS.")
    if len(voters) % 2 == 0:
        print(f"{len(voters)} voters tolerate no more failures than {len(voters) - 1}: add or remove one more.")
    return 0
