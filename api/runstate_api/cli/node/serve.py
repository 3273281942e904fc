"""`runstate node`: one node of a cluster in the foreground. Composes replication and HTTP; the rest is theirs.

The flags are those of the declaration in `runstate_cluster.config.node_config`. SIGTERM and SIGINT stop it gracefully: it takes no new
requests, answers what it has, hands leadership over and ends; a second one ends it at once. SIGHUP takes up what can be
changed while it runs.

What a running node takes up from its configuration when it gets SIGHUP.

How it logs, and where the other members are, so that one can be moved while the others run. Everything else is built
into what runs: options that differ in another way are named, so that nobody believes them to be in force. Replaced
certificates and keys need no signal: the node looks at those files by itself.
"""

import argparse
import asyncio
import logging
import os
import signal
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from runstate_api.cli.core.errors import EXIT_FAILED, EXIT_USAGE, CommandError
from runstate_api.cli.node import admit, probe
from runstate_api.cli.node.log_setup import log_to_stderr
from runstate_api.cli.node.options import add_node_options, node_config
from runstate_api.cli.node.parent_watch import die_with
from runstate_cluster.config.node_config import OPTIONS, NodeConfig
from runstate_cluster.transport.address_policy import TransportError

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

RELOADED = ("log_level", "log_format", "peers")

Move = Callable[[Mapping[str, str]], None]

_log = logging.getLogger("runstate.node")


def reload(arguments: argparse.Namespace, running: NodeConfig, move: Move | None = None) -> None:
    """Read flags, environment and file again. A configuration that is not right changes nothing and is complained of.

    running: what the node was started with. move: has it look for the members at these addresses; None as long as it
    does not look for them.
    """
    try:
        told = node_config(arguments)
    except CommandError as error:
        _log.error("SIGHUP: nothing is taken up: %s", error)
        return
    log_to_stderr(told.log_level, told.log_format)
    _log.info("SIGHUP: log_level is %s, log_format %s", told.log_level, told.log_format)
    waiting = [name for name in OPTIONS if name not in RELOADED and getattr(told, name) != getattr(running, name)]
    if move is not None and _where_others_are(told, running):
        try:
            move(told.peers)
            _log.info("SIGHUP: the members are at %s", ", ".join(f"{id}={at}" for id, at in told.peers.items()))
        except TransportError as error:
            _log.error("SIGHUP: the members are looked for where they were: %s", error)
    elif told.peers != running.peers:
        waiting.append("peers")
    if waiting:
        _log.warning("SIGHUP: %s changed, and will be in force after a restart", ", ".join(waiting))


def _where_others_are(told: NodeConfig, running: NodeConfig) -> bool:
    """Whether only that may have changed: who the members are never does, and its own address is where it listens."""
    return told.peers.keys() == running.peers.keys() and told.peers[told.id] == running.peers[running.id]


# For requests under way, and again for the hand-over: together less than service managers allow before they kill.
DRAIN_SECONDS = 5.0


def register(commands: "Commands") -> None:
    node = commands.add_parser("node", help="run one node in the foreground")
    add_node_options(node)
    node.add_argument(
        "--supervisor",
        type=int,
        metavar="PID",
        help="the process that started this one: the node dies with it and leaves Ctrl-C to it",
    )
    node.set_defaults(run=_run)
    actions = node.add_subparsers(metavar="ACTION", required=False)
    for module in (admit, probe):
        module.register(actions)


def _run(arguments: argparse.Namespace) -> int:
    signals = [signal.SIGTERM, signal.SIGINT]
    # First of all, while nothing is loaded: whoever started us may be killed at any moment.
    if arguments.supervisor is not None:
        if not die_with(arguments.supervisor):
            return EXIT_FAILED
        signals.remove(signal.SIGINT)
        for left_to_supervisor in (signal.SIGINT, signal.SIGHUP):
            signal.signal(left_to_supervisor, signal.SIG_IGN)
    # A terminal that is closed sends SIGHUP as well, and ends the node that was started in it.
    reloads = arguments.supervisor is None and not os.isatty(0)
    if reloads:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # until there is a node: one that starts reads everything anyway
    config = node_config(arguments)
    log_to_stderr(config.log_level, config.log_format)
    import uvloop

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:

        def reload_with(move: Move | None) -> None:
            if reloads:
                runner.get_loop().add_signal_handler(signal.SIGHUP, reload, arguments, config, move)

        reload_with(None)
        return runner.run(_serve(config, signals, reload_with))


async def _serve(config: NodeConfig, signals: Iterable[signal.Signals], reload_with: Callable[[Move], None]) -> int:
    from runstate_api.app import serve_http
    from runstate_api.auth.credentials import KeyFileError
    from runstate_cluster.node import Replica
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
        _log.critical("clients cannot be served on %s: %s", config.listen, error.strerror)
        return EXIT_FAILED
    drain_seconds = DRAIN_SECONDS
    tune_gc()  # before the image is loaded: a million new objects would bring many full collections
    try:
        # Before its genesis a node waits for as long as it takes, and must stop when told to all the same.
        if await _unless(stop, replica.start()):
            reload_with(replica.set_peer_addresses)
            _log.info("node %s is reached at %s", config.id, config.advertise)
            await stop.wait()
    except (CertificateError, DataDirectoryError, SnapshotError, WalError, TransportError) as error:
        _log.critical("this node cannot start: %s", error)
        drain_seconds = 0.0  # whoever asked already waits in vain
        return EXIT_FAILED
    finally:
        await server.stop(drain_seconds)
        await replica.stop(drain_seconds)
    _log.info("node %s stopped", config.id)
    return 0


async def _unless(stop: asyncio.Event, work: Coroutine[Any, Any, None]) -> bool:
    """Do the work unless told to stop first; whether it was done. What it raises is raised."""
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
        _log.warning("%s again: ending at once", number.name)
        os._exit(EXIT_FAILED)
    _log.info("%s: stopping", number.name)
    stop.set()
