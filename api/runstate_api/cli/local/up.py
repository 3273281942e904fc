"""`runstate up`: run a local cluster in the foreground.

The command creates the directory, starts and bootstraps the nodes, creates a space and an API key, and then restarts
any node that exits. Ctrl-C, SIGTERM or SIGHUP stops the nodes gracefully, and a second signal kills them. Progress goes
to standard error. Standard output has only the `export` lines. `command.py` has the form that runs a command.
"""

import argparse
import asyncio
import os
import shlex
import signal
import sys
import time
import zlib
from contextlib import suppress
from pathlib import Path

from runstate_api.cli.client.env_file import BASE_URL
from runstate_api.cli.client.settings import DEFAULT_DIRECTORY
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.messages import report
from runstate_api.cli.core.types import Commands
from runstate_api.cli.local.command import run_on_cluster, stop_when_unused
from runstate_api.cli.local.directory import AlreadyRunningError, LocalCluster, free_block, read_state
from runstate_api.cli.local.provisioning import prepare
from runstate_api.cli.local.supervisor import Program, Supervisor
from runstate_api.cli.node.restore import restore
from runstate_cluster.config.node_config import load
from runstate_statemachine.schema.plurals import pluralize
lazy from runstate_cluster.bootstrap.force_new_cluster import RecoveryError, inspect_replica

DEFAULT_NODES = 3
DEFAULT_PORT = 7070

# A graceful node shutdown has two phases of up to 5 s each.
STOP_SECONDS = 12.0

# How long to wait for busy ports. The nodes of a killed `up` take a moment to exit.
PORTS_SECONDS = 2.0

# How long the start for a command may take before it says what it waits for.
QUIET_SECONDS = 5.0

# How long a restore listens for members that were added by hand. On loopback, they call once a second without fail.
RESTORE_QUIET_SECONDS = 2.0


def register(commands: Commands) -> None:
    up = commands.add_parser(
        "up",
        usage="%(prog)s [OPTIONS] [-- COMMAND [ARGUMENT ...]]",
        help="run a local cluster, or a program on it",
        description="Run a local cluster in the foreground and print the environment variables that clients need. "
        "Ctrl-C stops it. Run `runstate up` again to resume it with the same data. With COMMAND, run that with the "
        "variables instead, and exit with its status. A cluster that is not running is started for it, and stops when "
        "the last such command has ended.",
    )
    up.add_argument("command", metavar="COMMAND", nargs=argparse.REMAINDER, help="a program and its arguments")
    up.add_argument("--on-demand", action="store_true", help=argparse.SUPPRESS)
    up.add_argument(
        "--nodes",
        type=int,
        metavar="N",
        help=f"number of nodes of a new cluster: 1, 3, 5 or 7 (default: {DEFAULT_NODES}, or 1 with COMMAND)",
    )
    up.add_argument(
        "--data",
        default=DEFAULT_DIRECTORY,
        metavar="DIR",
        help="directory for the cluster's files (default: %(default)s)",
    )
    up.add_argument(
        "--port",
        type=int,
        metavar="PORT",
        help=f"first port; N ports are used for HTTP and the next N for peer traffic (default: {DEFAULT_PORT}, or with "
        "COMMAND a free one)",
    )
    up.add_argument(
        "--https",
        action="store_true",
        help="serve HTTPS, using a private CA created in DIR/certs",
    )
    up.add_argument(
        "--restore",
        metavar="FILE",
        help="start from this backup, which can be from a cluster of any size; requires a new --data directory",
    )
    up.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    directory, on_demand = _directory(arguments.data), arguments.on_demand
    if arguments.command:
        return run_on_cluster(_command_to_run(arguments), directory, _flags(arguments, "nodes", "data", "port"))
    nodes, port = arguments.nodes, arguments.port
    if nodes is None:
        nodes = state.nodes if (state := read_state(directory)) else 1 if on_demand else DEFAULT_NODES
    if port is None:
        port = (on_demand and free_block(_own_port(directory), nodes)) or DEFAULT_PORT
    try:
        local = LocalCluster(directory, nodes, port, https=arguments.https)
    except AlreadyRunningError:
        if on_demand:
            return 0
        raise
    try:
        _check_ports(local, port)
        if arguments.restore is None:  # a restore needs a directory without a cluster, which has no WALs to miss
            _check_wals(local)
        local.write_node_files()
        if arguments.restore is not None:
            _restore(local, arguments.restore)
        asyncio.run(_supervise(local, on_demand=on_demand))
    finally:
        local.close()
    if not on_demand:
        report(f"stopped; run `{shlex.join(['runstate', 'up', *_flags(arguments, 'data', 'port')])}` to resume")
    return 0


def _command_to_run(arguments: argparse.Namespace) -> list[str]:
    command: list[str] = arguments.command[1:]
    if arguments.command[0] != "--" or not command or not command[0]:
        raise CommandError("a command must follow `--`, as in `runstate up -- python agent.py`", EXIT_USAGE)
    if arguments.restore is not None:
        raise CommandError("--restore takes no command; restore first, and then run the command", EXIT_USAGE)
    return command


def _own_port(directory: Path) -> int:
    """Return a port that depends on the directory, so that clusters which start at once do not choose the same."""
    return 20_000 + 10 * (zlib.crc32(bytes(directory.resolve())) % 1000)


def _directory(text: str) -> Path:
    path = Path(text)
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            path.resolve().stat()
        text.encode()  # the path must be valid UTF-8, because it is written to node.toml
    except OSError as error:
        raise CommandError(f"--data {text!r} is not a valid path: {error.strerror}", EXIT_USAGE) from None
    except RuntimeError, ValueError:
        raise CommandError(f"--data {text!r} is not a valid path", EXIT_USAGE) from None
    return path


def _flags(arguments: argparse.Namespace, *names: str) -> list[str]:
    """Return those of these flags that were given, and `--https`."""
    given = {name: getattr(arguments, name) for name in names}
    pairs = [(f"--{name}", str(value)) for name, value in given.items() if value not in (None, DEFAULT_DIRECTORY)]
    return [*(word for pair in pairs for word in pair), *(["--https"] if arguments.https else [])]


def _check_ports(local: LocalCluster, port: int) -> None:
    deadline = time.monotonic() + PORTS_SECONDS
    while busy := local.busy_ports():
        if time.monotonic() > deadline:
            free = free_block(port + 10, local.nodes)
            listed = ", ".join(str(number) for number in busy)
            raise CommandError(
                f"{'ports' if len(busy) > 1 else 'port'} {listed} {'are' if len(busy) > 1 else 'is'} in use"
                + (f"; choose another range, such as --port {free}" if free else ""),
                EXIT_USAGE,
            )
        time.sleep(0.1)


def _check_wals(local: LocalCluster) -> None:
    recovered = _adopt_recovery(local)
    lost = local.nodes_without_wal()
    if len(lost) > local.nodes // 2 and not _has_quorum(local, lost):
        left = [member for member in local.members if member.id not in lost]
        remedy = ", or delete the directory to start from scratch"
        if left:
            config = shlex.quote(str(left[0].config_path))
            remedy = (
                f". If they are permanently lost, run `runstate recover --config {config}` to recover from {left[0].id}"
            )
        raise CommandError(
            f"failed to start cluster {local.state.cluster_id} in {local.directory}: quorum is lost because the WAL is "
            f"missing on {', '.join(lost)}. Put the data directories back{remedy}"
        )
    for name in lost:
        how = (
            "it becomes a voter automatically" if recovered else f"run `runstate node admit {name}` to make it a voter"
        )
        report(f"{name} has no WAL and joins as a learner: when it has caught up, {how}")


def _adopt_recovery(local: LocalCluster) -> bool:
    """Adopt the new cluster ID if `runstate recover` was run on a node, and return whether it was.

    Raises CommandError if the nodes belong to different clusters.
    """
    was, found = local.state.cluster_id, local.cluster_ids()
    recovered = {name: cluster_id for name, cluster_id in found.items() if cluster_id != was}
    if was is None or not recovered:
        return False
    others = sorted(found.keys() - recovered.keys())
    if len(set(recovered.values())) > 1:
        listed = ", ".join(f"{name} as cluster {cluster_id}" for name, cluster_id in sorted(recovered.items()))
        raise CommandError(
            f"nodes in {local.directory} were recovered separately: {listed}. These clusters cannot be merged: keep "
            "one node's `data` directory and move the others aside"
        )
    if others:
        folders = " and ".join(str(local.directory / name / "data") for name in others)
        raise CommandError(
            f"the data of {', '.join(sorted(recovered))} was recovered as cluster {recovered.popitem()[1]}, but the "
            f"data of {', '.join(others)} still belongs to cluster {was}: move {folders} aside, because nodes must "
            "join the new cluster with an empty data directory"
        )
    _, cluster_id = recovered.popitem()
    report(f"the cluster was recovered: its ID is now {cluster_id}")
    local.state.cluster_id = cluster_id
    local.save()
    return True


def _has_quorum(local: LocalCluster, lost: list[str]) -> bool:
    """Return whether the remaining nodes are a quorum of the voters, according to any remaining voter's state."""
    for member in local.members:
        if member.id not in lost:
            try:
                found = asyncio.run(inspect_replica(member.data, member.id))
            except RecoveryError as error:
                report(str(error))
                continue
            left = found.members.keys() - lost
            if found.counted and 2 * len(left) > len(found.members):
                return True
    return False


def _restore(local: LocalCluster, file: str) -> None:
    """Restore the backup into the first node's data directory. The other nodes join the new cluster when they start."""
    if local.state.cluster_id is not None:
        raise CommandError(
            f"{local.directory} already holds a cluster; to restore, pass a new directory with --data", EXIT_USAGE
        )
    first = local.members[0]
    cluster_id = local.cluster_ids().get(first.id)  # set if an earlier `up` was interrupted after the restore
    if cluster_id is None:
        cluster_id = restore(file, load(first.config_path, {}, {}), RESTORE_QUIET_SECONDS).cluster_id
    report(f"restored as cluster {cluster_id}")
    local.state.cluster_id = cluster_id
    local.save()


async def _supervise(local: LocalCluster, *, on_demand: bool) -> None:
    supervisor = Supervisor(
        [node_program(member.id, member.config_path, member.log_path) for member in local.members], report
    )
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, _on_signal, stop, supervisor)
    report(f"starting {pluralize(local.nodes, 'node')} in {local.directory}")
    # A new cluster needs all nodes. An existing one in the foreground waits for its operator to repair them.
    fatal = 1 if local.state.cluster_id is None else local.nodes // 2 + 1 if on_demand else local.nodes + 1
    supervisor.start()
    preparing = asyncio.create_task(prepare(local, report, patience_seconds=QUIET_SECONDS if on_demand else 0))
    crashing = asyncio.create_task(supervisor.wait_for_crash_loops(fatal))
    stopping = asyncio.create_task(stop.wait())
    watching = [asyncio.create_task(stop_when_unused(local.directory, stop))] if on_demand else []
    try:
        await asyncio.wait((preparing, crashing, stopping), return_when=asyncio.FIRST_COMPLETED)
        if crashing.done():
            name, log = next(iter(crashing.result().items()))
            raise CommandError(f"failed to start the cluster, because {name} keeps dying; see {log}")
        if not stop.is_set():
            (_signal_ready if on_demand else _print_ready)(local, preparing.result())
            await stopping
        if not on_demand:
            report("stopping")
    finally:
        for task in (preparing, crashing, stopping, *watching):
            task.cancel()
        await supervisor.stop(STOP_SECONDS)
        await asyncio.gather(preparing, return_exceptions=True)


def node_program(name: str, config_path: Path, log_path: Path) -> Program:
    # -P keeps the user's working directory off sys.path, where it could shadow installed modules.
    command = (sys.executable, "-P", "-m", "runstate_api.cli", "node", "--config", str(config_path))
    return Program(name, (*command, "--supervisor", str(os.getpid())), log_path)


def _on_signal(stop: asyncio.Event, supervisor: Supervisor) -> None:
    if stop.is_set():
        supervisor.kill()
    stop.set()


def _signal_ready(local: LocalCluster, environment: dict[str, str]) -> None:
    report(f"web console: {environment[BASE_URL]}/console (the API key is in {local.environment_path})")
    with suppress(BrokenPipeError):  # the command that waited has been interrupted
        os.write(sys.stdout.fileno(), b"ready\n")
    with (local.directory / "log").open("w") as log:  # a pipe from that command must not stay open after its end
        os.dup2(log.fileno(), sys.stderr.fileno())


def _print_ready(local: LocalCluster, environment: dict[str, str]) -> None:
    if local.directory.resolve() == Path(DEFAULT_DIRECTORY).resolve():
        report("ready. Commands and Python programs in this directory find the cluster. For others, paste these lines:")
    else:
        data = shlex.quote(str(local.directory.resolve()))
        report(f"ready. Pass `--data {data}` to commands. For programs, paste these lines:")
    for name, value in environment.items():
        print(f"export {name}={shlex.quote(value)}")
    sys.stdout.flush()
    report(f"web console: {environment[BASE_URL]}/console (sign in with the API key above)")
    report("Ctrl-C stops the cluster")
