"""`runstate node probe`: check the liveness or readiness of the local node, for health checks and scripts.

The command connects to the node's listen address. It does not verify the HTTPS certificate, which is issued for the
advertised address. This is safe because the request contains no secrets.
"""

import argparse
import http.client
import json
import ssl
import time

from runstate_api.cli.core.durations import whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_cluster.config.addresses import is_wildcard, parse_address
lazy from runstate_cluster.config.node_config import NodeConfig

EXIT_UNHEALTHY = 1  # container engines treat this status as unhealthy
TIMEOUT_SECONDS = 2.0
RESPONSE_BYTES_MAX = 1 << 16
POLL_INTERVAL_SECONDS = 0.2
WAIT_SECONDS_MAX = 86_400


def register(actions: Commands) -> None:
    probe = actions.add_parser(
        "probe",
        help="check whether the local node is live or ready",
        description="Check whether the node with this configuration is running. Run it on the node's machine, for "
        "example as a container health check. Exit status: 0 healthy, 1 unhealthy.",
    )
    probe.add_argument("--ready", action="store_true", help="also require that the node serves requests and is a voter")
    probe.add_argument(
        "--wait",
        type=whole_seconds,
        default=0,
        metavar="DURATION",
        help="how long to retry until the check passes, such as 90 or 5m (default: %(default)s seconds)",
    )
    add_node_options(probe)
    probe.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    if not 0 <= arguments.wait <= WAIT_SECONDS_MAX:
        raise CommandError(f"--wait must be 0 to {WAIT_SECONDS_MAX} seconds", EXIT_USAGE)
    config = node_config(arguments)
    deadline = time.monotonic() + arguments.wait
    while reason := _check(config, "/readyz" if arguments.ready else "/healthz"):
        if time.monotonic() >= deadline:
            raise CommandError(f"{config.id} at {config.listen}: {reason}", EXIT_UNHEALTHY)
        time.sleep(POLL_INTERVAL_SECONDS)
    return 0


def _check(config: NodeConfig, path: str) -> str:
    """Return the reason why the check failed, or "" if it passed."""
    connection = _connection(config)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        body = json.loads(response.read(RESPONSE_BYTES_MAX))
        if body["node"] != config.id:
            return "a different node is listening at this address"
        return "" if response.status == 200 else str(body["reason"])
    except OSError as error:
        return error.strerror or str(error)
    except http.client.HTTPException, KeyError, TypeError, ValueError:
        return "the server at this address is not a runstate node"
    finally:
        connection.close()


def _connection(config: NodeConfig) -> http.client.HTTPConnection:
    address = parse_address(config.listen)
    assert address is not None, config.listen
    host, port = address
    if is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    if config.https_certificate is None:
        return http.client.HTTPConnection(host, port, timeout=TIMEOUT_SECONDS)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(host, port, timeout=TIMEOUT_SECONDS, context=context)
