"""`runstate up`: a whole cluster on this machine, in the foreground, from one command.

It makes the directory, starts the nodes, bootstraps them once, makes a space and a key, prints how to use them, and
then watches: a node that dies is started again. Ctrl-C, SIGTERM or a closed terminal stop all nodes gracefully, a
second Ctrl-C at once. Progress goes to standard error; standard output has the `export` lines alone.
"""

import argparse
import asyncio
import os
import shlex
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from runstate_api.cli.client.env_file import BASE_URL
from runstate_api.cli.client.settings import DEFAULT_DIRECTORY
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.local.directory import LocalCluster, free_block
from runstate_api.cli.local.provisioning import prepare
from runstate_api.cli.local.supervisor import Program, Supervisor
from runstate_api.cli.node.restore import restore
from runstate_cluster.config.node_config import load

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

DEFAULT_NODES = 3
DEFAULT_PORT = 7070

# A node takes twice 5 s at most to end by itself.
STOP_SECONDS = 12.0

# Nodes of a killed `up` die with it, but not in the same instant.
PORTS_SECONDS = 2.0


def register(commands: "Commands") -> None:
    up = commands.add_parser(
        "up",
        help="run a cluster on this machine",
        description="Run a cluster on this machine in the foreground. Ctrl-C stops it; the next `up` resumes it.",
    )
    up.add_argument("--nodes", type=int, default=DEFAULT_NODES, metavar="N", help="1, 3, 5 or 7 (default: %(default)s)")
    up.add_argument("--data", default=DEFAULT_DIRECTORY, metavar="DIR", help="where it lives (default: %(default)s)")
    up.add_argument(
        "--port",
        type=int,
        default=DEFAULT_PORT,
        metavar="PORT",
        help="HTTP of the nodes from here on, their links on the N ports behind (default: %(default)s)",
    )
    up.add_argument(
        "--https",
        action="store_true",
        help="serve HTTPS, with a certificate of an authority that is made in DIR/certs",
    )
    up.add_argument(
        "--restore",
        metavar="FILE",
        help="begin with this backup, in a new directory; its cluster may have had other nodes",
    )
    up.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    local = LocalCluster(_directory(arguments.data), arguments.nodes, arguments.port, https=arguments.https)
    try:
        _need_ports(local, arguments.port)
        _need_journals(local)
        local.write_node_files()
        if arguments.restore is not None:
            _restore(local, arguments.restore)
        asyncio.run(_supervise(local))
    finally:
        local.close()
    _say(f"stopped; `{_command(arguments)}` resumes it")
    return 0


def _directory(text: str) -> Path:
    path = Path(text)
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            path.resolve().stat()
        text.encode()  # it is written into files
    except OSError as error:
        raise CommandError(f"--data {text!r} is no path that can be used: {error.strerror}", EXIT_USAGE) from None
    except (RuntimeError, ValueError):
        raise CommandError(f"--data {text!r} is no path that can be used", EXIT_USAGE) from None
    return path


def _command(arguments: argparse.Namespace) -> str:
    """The command line that does the same again."""
    defaults = {"nodes": DEFAULT_NODES, "data": DEFAULT_DIRECTORY, "port": DEFAULT_PORT}
    given = {name: getattr(arguments, name) for name in defaults}
    flags = [f"--{name} {shlex.quote(str(value))}" for name, value in given.items() if value != defaults[name]]
    return " ".join(["runstate up", *flags, *(["--https"] if arguments.https else [])])


def _need_ports(local: LocalCluster, port: int) -> None:
    deadline = time.monotonic() + PORTS_SECONDS
    while busy := local.busy_ports():
        if time.monotonic() > deadline:
            free = free_block(port + 10, local.nodes)
            listed = ", ".join(str(number) for number in busy)
            raise CommandError(
                f"{'ports' if len(busy) > 1 else 'port'} {listed} {'are' if len(busy) > 1 else 'is'} in use"
                + (f"; take others, for example --port {free}" if free else ""),
                EXIT_USAGE,
            )
        time.sleep(0.1)


def _need_journals(local: LocalCluster) -> None:
    recovered = _adopt_recovery(local)
    lost = local.lost_journals()
    if len(lost) > local.nodes // 2 and not _have_majority(local, lost):
        left = [member for member in local.members if member.id not in lost]
        way = ", or delete the directory to begin anew"
        if left:
            config = left[0].config_path
            way = (
                f"; if they are lost for good, `runstate recover --config {config}` goes on with what {left[0].id} has"
            )
        raise CommandError(
            f"{local.directory} holds cluster {local.state.cluster_id}, but the journals of {', '.join(lost)} are "
            f"gone: there is no majority that has its state. Put them back{way}"
        )
    for name in lost:
        how = "it counts by itself" if recovered else f"`runstate node admit {name}` makes it count again"
        _say(f"{name} has no journal: when it has caught up, {how}")


def _adopt_recovery(local: LocalCluster) -> bool:
    """Take over what `runstate recover` made of a node. Returns whether it did. Raises CommandError when there is more
    than one cluster in the directory."""
    was, found = local.state.cluster_id, local.cluster_ids()
    recovered = {name: cluster_id for name, cluster_id in found.items() if cluster_id != was}
    if was is None or not recovered:
        return False
    others = sorted(found.keys() - recovered.keys())
    if len(set(recovered.values())) > 1:
        listed = ", ".join(f"{name} as cluster {cluster_id}" for name, cluster_id in sorted(recovered.items()))
        raise CommandError(
            f"nodes in {local.directory} were recovered apart from each other: {listed}. They differ for good: keep "
            "one, and move the `data` of all other nodes away"
        )
    if others:
        folders = " and ".join(str(local.directory / name / "data") for name in others)
        raise CommandError(
            f"{', '.join(sorted(recovered))} was recovered as cluster {recovered.popitem()[1]}, and "
            f"{', '.join(others)} is of cluster {was} still: move {folders} away, such a node joins with an empty "
            "directory"
        )
    name, cluster_id = recovered.popitem()
    _say(f"{name} was recovered: this is cluster {cluster_id} now")
    local.state.cluster_id = cluster_id
    local.save()
    return True


def _have_majority(local: LocalCluster, lost: list[str]) -> bool:
    """Whether those that are left are a majority of those that count, by what one of them knows."""
    from runstate_cluster.bootstrap.force_new_cluster import RecoveryError, inspect_replica

    for member in local.members:
        if member.id not in lost:
            try:
                found = asyncio.run(inspect_replica(member.data, member.id))
            except RecoveryError as error:
                _say(str(error))
                continue
            left = found.members.keys() - lost
            if found.counted and 2 * len(left) > len(found.members):
                return True
    return False


def _restore(local: LocalCluster, file: str) -> None:
    """Make the first node's directory that of the backup's new cluster; the other nodes join it."""
    if local.state.cluster_id is not None:
        raise CommandError(f"{local.directory} holds a cluster already: give --data a new directory", EXIT_USAGE)
    first = local.members[0]
    made = local.cluster_ids().get(first.id)  # by one that was interrupted since
    if made is None:
        made = restore(file, load(first.config_path, {}, {})).cluster_id
    _say(f"restored as cluster {made}")
    local.state.cluster_id = made
    local.save()


async def _supervise(local: LocalCluster) -> None:
    supervisor = Supervisor(
        [node_program(member.id, member.config_path, member.log_path) for member in local.members], _say
    )
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, _on_signal, stop, supervisor)
    _say(f"starting {local.nodes} node{'s' * (local.nodes > 1)} in {local.directory}")
    supervisor.start()
    preparing = asyncio.create_task(prepare(local, _say))
    stopping = asyncio.create_task(stop.wait())
    try:
        await asyncio.wait((preparing, stopping), return_when=asyncio.FIRST_COMPLETED)
        if not stop.is_set():
            _show(local, preparing.result())
            await stopping
        _say("stopping")
    finally:
        preparing.cancel()
        await supervisor.stop(STOP_SECONDS)
        await asyncio.gather(preparing, return_exceptions=True)
        stopping.cancel()


def node_program(name: str, config_path: Path, log_path: Path) -> Program:
    # -P: the working directory is the user's, and a folder `api` in it is not ours.
    command = (sys.executable, "-P", "-m", "runstate_api.cli", "node", "--config", str(config_path))
    return Program(name, (*command, "--supervisor", str(os.getpid())), log_path)


def _on_signal(stop: asyncio.Event, supervisor: Supervisor) -> None:
    if stop.is_set():
        supervisor.kill()
    stop.set()


def _show(local: LocalCluster, environment: dict[str, str]) -> None:
    path = shlex.quote(str(local.environment_path.resolve()))
    _say(f"ready; for another shell these lines, or `set -a; . {path}; set +a`, which has the operator key too:")
    for name, value in environment.items():
        print(f"export {name}={shlex.quote(value)}")
    sys.stdout.flush()
    _say(f"to see what happens in it: {environment[BASE_URL]}/console, with the key above")
    _say("Ctrl-C stops the cluster")


def _say(line: str) -> None:
    print(f"runstate: {line}", file=sys.stderr, flush=True)
