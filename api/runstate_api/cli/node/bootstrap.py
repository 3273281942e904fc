"""`runstate bootstrap`: initialize a new cluster from the empty nodes listed in a configuration."""

import argparse
import asyncio

from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_api.cli.node.quiet_period import UNDETECTED, add_quiet_period
lazy from runstate_cluster.bootstrap.genesis import BootstrapError, bootstrap
lazy from runstate_cluster.tls.contexts import CertificateError
lazy from runstate_cluster.tls.reloader import certificates_of

WAIT_SECONDS = 30
WAIT_SECONDS_MAX = 86_400


def register(commands: Commands) -> None:
    parser = commands.add_parser(
        "bootstrap",
        help="initialize a new cluster from running, empty nodes",
        description="Initialize a new cluster from empty nodes. Run it once, with any node's configuration. It waits "
        "until all nodes are running. Running it again changes nothing and prints the existing cluster's ID. It fails "
        f"if a member of a running cluster calls one of the nodes, as it does after a lost disk. {UNDETECTED}",
    )
    parser.add_argument(
        "--wait",
        type=whole_seconds,
        default=WAIT_SECONDS,
        metavar="DURATION",
        help="how long to wait for the nodes, such as 90 or 5m (default: %(default)s seconds)",
    )
    add_quiet_period(parser)
    add_node_options(parser)
    parser.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    if not 1 <= arguments.wait <= WAIT_SECONDS_MAX:
        raise CommandError(f"--wait must be 1 to {WAIT_SECONDS_MAX} seconds", EXIT_USAGE)
    config = node_config(arguments)
    try:
        certificates = certificates_of(config)
        context = None if certificates is None else certificates.client
        cluster_id = asyncio.run(
            bootstrap(
                config.peers, context=context, timeout_seconds=arguments.wait, quiet_seconds=arguments.quiet_period
            )
        )
    except (BootstrapError, CertificateError) as error:
        raise CommandError(str(error)) from None
    print(f"cluster {cluster_id} of {', '.join(config.peers)}")
    return 0
