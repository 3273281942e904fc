"""`runstate node probe`: whether the node of this configuration lives, or serves, for health checks and scripts.

It asks on this machine, at the address where the node listens. The certificate that it shows there speaks for another
address and is not checked: nothing secret is sent.
"""

import argparse
import http.client
import json
import ssl
import time
from typing import TYPE_CHECKING

from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_cluster.config.addresses import is_wildcard, parse_address

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands
    from runstate_cluster.config.node_config import NodeConfig

EXIT_NO = 1  # what container engines take for "not healthy"
ANSWER_SECONDS = 2.0
ANSWER_BYTES = 1 << 16
LOOK_AGAIN_SECONDS = 0.2
WAIT_SECONDS_MAX = 86_400


def register(actions: "Commands") -> None:
    probe = actions.add_parser(
        "probe",
        help="tell whether the node of this configuration lives",
        description="For health checks, on the node's own machine. Exit status 0: yes, 1: no.",
    )
    probe.add_argument("--ready", action="store_true", help="whether it serves, too")
    probe.add_argument(
        "--wait", type=int, default=0, metavar="SECONDS", help="wait so long for a yes (default: %(default)s)"
    )
    add_node_options(probe)
    probe.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    if not 0 <= arguments.wait <= WAIT_SECONDS_MAX:
        raise CommandError(f"--wait must be 0 to {WAIT_SECONDS_MAX} seconds", EXIT_USAGE)
    config = node_config(arguments)
    ends_at = time.monotonic() + arguments.wait
    while reason := _ask(config, "/readyz" if arguments.ready else "/healthz"):
        if time.monotonic() >= ends_at:
            raise CommandError(f"{config.id} at {config.listen}: {reason}", EXIT_NO)
        time.sleep(LOOK_AGAIN_SECONDS)
    return 0


def _ask(config: "NodeConfig", path: str) -> str:
    """Why the answer is no; empty when it is yes."""
    connection = _connection(config)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        said = json.loads(answer.read(ANSWER_BYTES))
        if said["node"] != config.id:
            return "another node answers there"
        return "" if answer.status == 200 else str(said["reason"])
    except OSError as error:
        return error.strerror or str(error)
    except (http.client.HTTPException, KeyError, TypeError, ValueError):
        return "who answers there is no node of runstate"
    finally:
        connection.close()


def _connection(config: "NodeConfig") -> http.client.HTTPConnection:
    address = parse_address(config.listen)
    assert address is not None, config.listen
    host, port = address
    if is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    if config.https_certificate is None:
        return http.client.HTTPConnection(host, port, timeout=ANSWER_SECONDS)
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return http.client.HTTPSConnection(host, port, timeout=ANSWER_SECONDS, context=context)
