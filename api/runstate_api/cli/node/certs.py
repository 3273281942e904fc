"""`runstate certs`: issue node certificates from private CAs.

The command works offline in a directory and never overwrites a file. One CA signs the peer certificates for mTLS, and
another signs the HTTPS certificates (`--https`). Each CA key is created once and stays in the directory. Anyone who has
the keys can impersonate a member or the cluster.
"""

import argparse
from pathlib import Path

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError, missing_extra_error
from runstate_api.cli.core.types import Commands
from runstate_cluster.config.node_config import is_node_id

DEFAULT_DAYS = 730
DAYS_MAX = 36_500
RESERVED_NAMES = ("ca", "https-ca")  # file names reserved for the CAs


def register(commands: Commands) -> None:
    certs = commands.add_parser(
        "certs",
        help="create TLS certificates for the nodes",
        description="Issue a certificate for each node: a peer certificate for mTLS, or with --https, a certificate "
        "for client connections. A private CA is created if the directory has none. Files are never overwritten: to "
        "renew a certificate, move the old files aside first. Requires the `certs` extra of runstate-cluster.",
    )
    certs.add_argument(
        "nodes",
        metavar="NODE",
        nargs="+",
        help="node ID; with --https, add every host name and IP address that clients use, such as "
        "n1=10.0.0.1,n1.example.com",
    )
    certs.add_argument("--https", action="store_true", help="create HTTPS certificates instead of peer certificates")
    certs.add_argument(
        "--dir", metavar="DIR", default="certs", help="directory for the CAs and certificates (default: ./certs)"
    )
    certs.add_argument(
        "--days",
        type=int,
        default=DEFAULT_DAYS,
        metavar="NUMBER",
        help="validity period of the certificates in days (default: %(default)s)",
    )
    certs.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    folder, https = Path(arguments.dir), arguments.https
    parted = [node.partition("=") for node in dict.fromkeys(arguments.nodes)]
    nodes = {node_id: _hosts(node_id, given, hosts, https) for node_id, given, hosts in parted}
    if len(nodes) < len(parted):
        raise CommandError("a node is listed twice with different hosts; list each node once", EXIT_USAGE)
    if not 1 <= arguments.days <= DAYS_MAX:
        raise CommandError(f"--days must be 1 to {DAYS_MAX}", EXIT_USAGE)
    try:
        from runstate_cluster.tls.ca import CLIENTS, MEMBERS, Authority, AuthorityError
    except ModuleNotFoundError as error:
        raise missing_extra_error("create certificates", error.name, "certs") from None
    for path in (folder / f"{_file(node_id, https)}{suffix}" for node_id in nodes for suffix in (".pem", ".key")):
        if path.exists():
            raise CommandError(f"{path} already exists; move it aside to issue a new certificate, or omit that node")
    try:
        authority = Authority(folder, CLIENTS if https else MEMBERS)
        if authority.is_new:
            print(f"{authority.key}  private key of the new CA: keep it safe and off the nodes")
            print(
                f"{authority.certificate}  {'RUNSTATE_CA_FILE for every client' if https else 'tls_ca for every node'}"
            )
        for node_id, hosts in nodes.items():
            if https:
                certificate, key = authority.sign_host(_file(node_id, https), hosts, arguments.days)
            else:
                certificate, key = authority.sign(node_id, arguments.days)
            print(f"{certificate}  {'https' if https else 'tls'}_certificate for {node_id}")
            print(f"{key}  {'https' if https else 'tls'}_key for {node_id}")
    except AuthorityError as error:
        raise CommandError(str(error)) from None
    return 0


def _hosts(node_id: str, given: str, hosts: str, https: bool) -> list[str]:
    """Validate one NODE argument and return its host names and addresses. Raises CommandError."""
    if not is_node_id(node_id) or node_id in RESERVED_NAMES:
        raise CommandError(
            f"invalid node ID {node_id!r}: use 1 to 63 letters, digits, - and _ ({' and '.join(RESERVED_NAMES)} are "
            "reserved)",
            EXIT_USAGE,
        )
    listed = [host.strip() for host in hosts.split(",") if host.strip()]
    if https and not listed:
        raise CommandError(
            f"--https requires the host names or addresses of {node_id}, such as {node_id}=10.0.0.1", EXIT_USAGE
        )
    if given and not https:
        raise CommandError(
            f"{node_id}={hosts}: peer certificates take only a node ID; did you mean --https?", EXIT_USAGE
        )
    return listed


def _file(node_id: str, https: bool) -> str:
    return f"{node_id}-https" if https else node_id
