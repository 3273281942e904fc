"""`runstate certs`: the certificates of a cluster, from authorities of its own.

It works in a folder, on any machine, and asks no cluster. One authority signs the nodes, so that they know each other;
with `--https` another one signs what clients see. An authority's key is made once and stays there: whoever has it can
make members, or pass for the cluster. Nothing is ever overwritten.
"""

import argparse
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_cluster.config.node_config import is_node_id

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

DEFAULT_DAYS = 730
DAYS_MAX = 36_500
AUTHORITIES = ("ca", "https-ca")  # names of files that are taken


def register(commands: "Commands") -> None:
    certs = commands.add_parser(
        "certs",
        help="make certificates for the nodes of a cluster",
        description="Makes an authority in the folder when there is none, and signs a certificate for each node: one "
        "by which the nodes know each other or, with --https, one that clients see. "
        "Nothing is overwritten: to renew a certificate, move the old one away first.",
    )
    certs.add_argument(
        "nodes",
        metavar="NODE",
        nargs="+",
        help="id of a node; with --https and all names and IP addresses by which clients reach it, "
        "for example n1=10.0.0.1,n1.example.com",
    )
    certs.add_argument("--https", action="store_true", help="make certificates that clients see")
    certs.add_argument("--dir", metavar="DIR", default="certs", help="the folder (default: ./certs)")
    certs.add_argument(
        "--days",
        type=int,
        default=DEFAULT_DAYS,
        metavar="NUMBER",
        help="for how many days a certificate is good (default: %(default)s)",
    )
    certs.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    folder, https = Path(arguments.dir), arguments.https
    parted = [node.partition("=") for node in dict.fromkeys(arguments.nodes)]
    nodes = {node_id: _hosts(node_id, given, hosts, https) for node_id, given, hosts in parted}
    if len(nodes) < len(parted):
        raise CommandError("a node is named twice, with other names and addresses", EXIT_USAGE)
    if not 1 <= arguments.days <= DAYS_MAX:
        raise CommandError(f"--days must be 1 to {DAYS_MAX}", EXIT_USAGE)
    try:
        from runstate_cluster.tls.ca import CLIENTS, MEMBERS, Authority, AuthorityError
    except ModuleNotFoundError as error:
        raise without_cryptography(error) from None
    for path in (folder / f"{_file(node_id, https)}{suffix}" for node_id in nodes for suffix in (".pem", ".key")):
        if path.exists():
            raise CommandError(
                f"{path} is there already, and nothing is overwritten: move it away to make another one, "
                "or leave that node out"
            )
    try:
        authority = Authority(folder, CLIENTS if https else MEMBERS)
        if authority.is_new:
            print(f"{authority.key}  key of the new authority: keep it safe and off the nodes")
            print(f"{authority.certificate}  {'RUNSTATE_CA_FILE of every client' if https else 'tls_ca of every node'}")
        for node_id, hosts in nodes.items():
            if https:
                certificate, key = authority.sign_host(_file(node_id, https), hosts, arguments.days)
            else:
                certificate, key = authority.sign(node_id, arguments.days)
            print(f"{certificate}  {'https' if https else 'tls'}_certificate of {node_id}")
            print(f"{key}  {'https' if https else 'tls'}_key of {node_id}")
    except AuthorityError as error:
        raise CommandError(str(error)) from None
    return 0


def without_cryptography(error: ModuleNotFoundError) -> CommandError:
    """What to do about a package that only who makes certificates needs."""
    return CommandError(
        f"this needs the Python package {error.name}, which is not installed: "
        f"{sys.executable} -m pip install cryptography"
    )


def _hosts(node_id: str, given: str, hosts: str, https: bool) -> list[str]:
    """The names and addresses of one node. Raises CommandError for what fits no certificate of that kind."""
    if not is_node_id(node_id) or node_id in AUTHORITIES:
        raise CommandError(
            f"{node_id!r} is no node id: 1 to 63 letters, digits, - and _, and not {' or '.join(AUTHORITIES)}",
            EXIT_USAGE,
        )
    listed = [host.strip() for host in hosts.split(",") if host.strip()]
    if https and not listed:
        raise CommandError(f"by which names and addresses do clients reach {node_id}? {node_id}=10.0.0.1", EXIT_USAGE)
    if given and not https:
        raise CommandError(f"{node_id}={hosts}: members know each other by their ids alone; --https?", EXIT_USAGE)
    return listed


def _file(node_id: str, https: bool) -> str:
    return f"{node_id}-https" if https else node_id
