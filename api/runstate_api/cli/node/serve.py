"""`runstate node`: run one node, consisting of a replica and its HTTP server, in the foreground.

The flags are generated from `runstate_cluster.config.node_config`. SIGTERM or SIGINT starts a graceful shutdown: the
node stops accepting requests, finishes those in progress, transfers leadership and exits. A second signal ends it
immediately. A node that is removed from the cluster stops in the same way, but with EXIT_REMOVED.

SIGHUP reloads the logging options and the other members' addresses, so one node can move while the rest keep running.
Other changed options are logged as requiring a restart. Key and certificate files need no signal, because the node
watches them.
"""

import argparse
import asyncio
import logging
import os
import signal
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any

lazy import uvloop

from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_REMOVED, EXIT_USAGE, CommandError
from runstate_api.cli.core.startup import import_aiohttp_without_cas
from runstate_api.cli.core.types import Commands
from runstate_api.cli.node import admit, probe
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_api.cli.node.parent_watch import die_with
from runstate_cluster.config.node_config import OPTIONS, NodeConfig
from runstate_cluster.transport.address_policy import TransportError

RELOADED = ("log_level", "log_format", "peers")

SetPeerAddresses = Callable[[Mapping[str, str]], None]

_log = logging.getLogger("runstate.node")


def reload(arguments: argparse.Namespace, running: NodeConfig, move: SetPeerAddresses | None = None) -> None:
    """Reload the configuration on SIGHUP. If it is invalid, log an error and change nothing.

    Args:
        running: The configuration that the node started with.
        move: Applies new peer addresses. None until the replica has started.
    """
    try:
        loaded = node_config(arguments)
    except CommandError as error:
        _log.error("SIGHUP: failed to reload the configuration, keeping the previous one: %s", error)
        return
    log_to_stderr(loaded.log_level, loaded.log_format)
    _log.info("SIGHUP: log_level is %s, log_format is %s", loaded.log_level, loaded.log_format)
    need_restart = [
        name for name in OPTIONS if name not in RELOADED and getattr(loaded, name) != getattr(running, name)
    ]
    if move is not None and _can_reload_peers(loaded, running):
        try:
            move(loaded.peers)
            _log.info("SIGHUP: reloaded peer addresses: %s", ", ".join(f"{id}={at}" for id, at in loaded.peers.items()))
        except TransportError as error:
            _log.error("SIGHUP: failed to reload peer addresses, keeping the previous ones: %s", error)
    elif loaded.peers != running.peers:
        need_restart.append("peers")
    if need_restart:
        _log.warning("SIGHUP: %s changed; restart the node to apply the change", ", ".join(need_restart))


def _can_reload_peers(loaded: NodeConfig, running: NodeConfig) -> bool:
    """Return whether `peers` can be reloaded: this node's ID and its own address must be unchanged."""
    return loaded.id == running.id and loaded.peers[loaded.id] == running.peers[running.id]


# The timeout for draining requests, and again for the leadership transfer. The sum must stay below the time that
# service managers allow before they send SIGKILL.
DRAIN_SECONDS = 5.0


def register(commands: Commands) -> None:
    node = commands.add_parser(
        "node",
        help="run one node in the foreground",
        description="Run one node in the foreground. SIGTERM or Ctrl-C stops it gracefully.",
    )
    add_node_options(node)
    node.add_argument(
        "--supervisor",
        type=int,
        metavar="PID",
        help="PID of the parent process; the node exits when that process does, and ignores SIGINT and SIGHUP",
    )
    node.set_defaults(run=_run)
    actions = node.add_subparsers(metavar="ACTION", required=False)
    for module in (admit, probe):
        module.register(actions)


def _run(arguments: argparse.Namespace) -> int:
    signals = [signal.SIGTERM, signal.SIGINT]
    # Do this before the slow imports, because the supervisor can be killed at any time.
    if arguments.supervisor is not None:
        if not die_with(arguments.supervisor):
            return EXIT_FAILED
        signals.remove(signal.SIGINT)
        for left_to_supervisor in (signal.SIGINT, signal.SIGHUP):
            signal.signal(left_to_supervisor, signal.SIG_IGN)
    # Closing a terminal also sends SIGHUP, which should end a node that was started in it.
    reloads = arguments.supervisor is None and not os.isatty(0)
    if reloads:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until the reload handler is installed
    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    import_aiohttp_without_cas()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:

        def reload_with(move: SetPeerAddresses | None) -> None:
            if reloads:
                runner.get_loop().add_signal_handler(signal.SIGHUP, reload, arguments, config, move)

        reload_with(None)
        return runner.run(_serve(config, signals, reload_with))


async def _serve(
    config: NodeConfig, signals: Iterable[signal.Signals], reload_with: Callable[[SetPeerAddresses], None]
) -> int:
    from runstate_api.app import serve_http
    from runstate_api.auth.credentials import KeyFileError
    from runstate_cluster.node import Replica
    from runstate_cluster.runtime.fatal import fatal, is_out_of_memory
    from runstate_cluster.runtime.gc_tuning import tune_gc
    from runstate_cluster.storage.data_directory import DataDirectoryError
    from runstate_cluster.storage.snapshot_format import SnapshotError
    from runstate_cluster.tls.contexts import CertificateError
    from runstate_cluster.transport.address_policy import TransportError
    from runstate_cluster.wal.log import WalError

    stop = asyncio.Event()
    for number in signals:
        asyncio.get_running_loop().add_signal_handler(number, _on_signal, number, stop)
    try:
        replica = Replica(config)
    except ValueError as error:
        raise CommandError(str(error)) from None
    try:
        server = await serve_http(replica, config)
    except (CertificateError, KeyFileError) as error:
        raise CommandError(str(error), EXIT_USAGE) from None
    except OSError as error:
        _log.critical("failed to listen for clients on %s: %s", config.listen, error.strerror)
        return EXIT_FAILED
    drain_seconds = DRAIN_SECONDS
    tune_gc()  # before loading the snapshot, whose many new objects would trigger full collections
    try:
        # A new node waits indefinitely for bootstrap, and must still respond to a stop signal.
        if await _run_until_stopped(stop, replica.start()):
            reload_with(replica.set_peer_addresses)
            _log.info("node %s is serving clients at %s", config.id, config.advertise)
            if await _run_until_stopped(stop, replica.removed.wait()):
                _log.critical(
                    "%s was removed from the cluster and is stopping. To add it again, delete %s and run `runstate "
                    "member add`",
                    config.id,
                    config.data,
                )
                return EXIT_REMOVED
    except MemoryError as error:
        fatal("failed to start", error)  # a graceful stop needs memory
    except (CertificateError, DataDirectoryError, SnapshotError, WalError, TransportError) as error:
        if is_out_of_memory(error):
            fatal("failed to start", error)
        _log.critical("this node cannot start: %s", error)
        drain_seconds = 0.0  # pending requests cannot succeed
        return EXIT_FAILED
    finally:
        await server.stop(drain_seconds)
        await replica.stop(drain_seconds)
    _log.info("node %s stopped", config.id)
    return 0


async def _run_until_stopped(stop: asyncio.Event, work: Coroutine[Any, Any, object]) -> bool:
    """Run `work` until it finishes or `stop` is set, and return whether it finished. Its exceptions propagate."""
    working, stopping = asyncio.ensure_future(work), asyncio.ensure_future(stop.wait())
    try:
        await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
        if working.done():
            working.result()
        return working.done()
    finally:
        for task in (working, stopping):
            task.cancel()
        await asyncio.gather(working, stopping, return_exceptions=True)


def _on_signal(number: signal.Signals, stop: asyncio.Event) -> None:
    if stop.is_set():
        _log.warning("second %s: exiting immediately", number.name)
        os._exit(EXIT_FAILED)
    _log.info("%s: stopping", number.name)
    stop.set()
