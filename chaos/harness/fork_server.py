"""Start nodes and commands by forking a process that has already imported their modules.

This saves more than half a second of CPU per start, and the tests start hundreds of nodes. Each child runs `python -m
MODULE …` with its own environment, working directory and log. Children die with the fork server, which dies with the
test process.

Each cluster member has its own fork server. Children of one server share a hash seed, which would hide state that
depends on hash order. Tests of process startup itself do not use a fork server.

The nodes of a baseline share one fork server, because each starts only once or twice. Their hash seed still differs
from that of every node of this build.

The fork server for commands imports only what every command does, so a command that lacks an import still fails.
"""

import atexit
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from runpy import run_module
from typing import IO, Literal

from chaos.harness.builds import ROOT, cli_module, tree_environ
from chaos.harness.die_with_parent import die_with
from chaos.harness.waiting import open_pidfd, wait_readable

# The modules that `runstate node` imports, by the module of the command.
PRELOADED_MODULES = {
    "runstate_api.cli": ("runstate_api.cli", "runstate_api.app", "runstate_cluster.node"),
    "api.cli": ("api.cli", "api.app", "cluster.node"),
}
_DIE_WITH_PARENT = Path(__file__).with_name("die_with_parent.py")
_REQUEST_BYTES = 200_000


class ForkedProcess:
    """A child of a fork server, with the part of the `subprocess.Popen` interface that `Program` uses."""

    def __init__(self, pid: int, exit_socket: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._exit_socket = exit_socket

    def poll(self) -> int | None:
        return self._await(0)

    def wait(self, timeout: float | None = None) -> int:
        status = self._await(timeout)
        if status is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return status

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _await(self, timeout: float | None) -> int | None:
        if self.returncode is None and wait_readable(self._exit_socket, timeout):
            self.returncode = int(self._exit_socket.recv(16) or -signal.SIGKILL)
            self._exit_socket.close()
        return self.returncode


class ForkServer:
    """A handle to a fork server process."""

    def __init__(self, role: Literal["nodes", "commands"], tree: Path = ROOT) -> None:
        self._socket, server_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with server_end:
            command = [sys.executable, "-m", "chaos.harness.fork_server", role, str(tree)]
            self._process = subprocess.Popen(
                [sys.executable, "-IS", str(_DIE_WITH_PARENT), str(os.getpid()), *command],
                stdin=server_end.fileno(),
                env=tree_environ(),
            )
        self.pid = self._process.pid
        atexit.register(self._close)

    def spawn(
        self, command: Sequence[str], out: IO[bytes], err: IO[bytes], environ: Mapping[str, str], directory: Path
    ) -> ForkedProcess:
        """Fork a child that runs `command`, which must have the form `python -m MODULE …`."""
        interpreter, option, *module_and_arguments = command
        assert (interpreter, option) == (sys.executable, "-m"), command
        exit_socket, status_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        asked = json.dumps([module_and_arguments, dict(environ), str(directory)]).encode()
        with status_end:
            socket.send_fds(self._socket, [asked], [out.fileno(), err.fileno(), status_end.fileno()])
        return ForkedProcess(int(self._socket.recv(16)), exit_socket)

    def _close(self) -> None:
        self._socket.close()
        self._process.wait()


@cache
def fork_server_for(member: str) -> ForkServer:
    """Return the fork server for this node ID, starting it on first use."""
    return ForkServer("nodes")


@cache
def fork_server_for_baseline(tree: Path) -> ForkServer:
    """Return the fork server for all nodes that run this source tree, starting it on first use."""
    return ForkServer("nodes", tree)


@cache
def fork_server_for_commands() -> ForkServer:
    """Return the fork server for `runstate` commands, starting it on first use."""
    return ForkServer("commands")


def _preload_node(tree: Path) -> None:
    sys.path[:0] = tree_environ(tree)["PYTHONPATH"].split(os.pathsep)
    import_module("uvloop")
    for name in PRELOADED_MODULES[cli_module(tree)]:
        module = import_module(name)
        assert Path(str(module.__file__)).is_relative_to(tree), f"{module} is not from {tree}"
    if tree == ROOT:
        _build_decoders()


def _build_decoders() -> None:
    from runstate_api.dispatch.operations import decoder_for
    from runstate_api.dispatch.queries import _decoder_for
    from runstate_statemachine.core.declarations import OPERATIONS, QUERIES

    for declared in OPERATIONS.values():
        if declared.path:
            decoder_for(declared)
    for query in QUERIES.values():
        _decoder_for(query)


def main(role: str, tree: Path) -> int:
    """Run the fork server: fork a child for each request, and report each child's exit status."""
    gc.disable()  # imports leave little garbage
    if role == "nodes":
        _preload_node(tree)
    else:
        import_module("runstate_api.cli")
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # on Ctrl-C, the tests stop their own processes
    asked, own_pid = socket.socket(fileno=0), os.getpid()
    children: dict[int, tuple[int, int]] = {}  # pidfd -> (pid, socket for its exit status)
    while True:
        for ready in select.select([asked.fileno(), *children], [], [])[0]:
            if ready != asked.fileno():
                pid, status_end = children.pop(ready)
                status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                with suppress(BrokenPipeError):  # the caller closed its end
                    os.write(status_end, str(status).encode())
                os.close(ready)
                os.close(status_end)
                continue
            request, descriptors, _, _ = socket.recv_fds(asked, _REQUEST_BYTES, 3)
            if not request:
                return 0
            out, err, status_end = descriptors
            pid = os.fork()
            if not pid:
                sys.argv, environ, directory = json.loads(request)
                _set_up_child(out, err, environ, directory)
                die_with(own_pid)
                run_module(sys.argv[0], run_name="__main__", alter_sys=True)
                return 0
            asked.send(str(pid).encode())
            os.close(out)
            os.close(err)
            children[open_pidfd(pid)] = (pid, status_end)


def _set_up_child(out: int, err: int, environ: dict[str, str], directory: str) -> None:
    """Set the child's file descriptors, environment and working directory, as exec would."""
    nothing = os.open(os.devnull, os.O_RDONLY)
    for descriptor, place in ((nothing, 0), (out, 1), (err, 2)):
        os.dup2(descriptor, place)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.environ.clear()
    os.environ.update(environ)
    os.chdir(directory)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2])))
