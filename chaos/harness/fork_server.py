"""Nodes born by fork: all that a node imports is loaded once, and each one after that saves more than half a second of
a core. The suite starts hundreds.

What is born runs the same command, `python -m MODULE …`, in a process of its own, with its own environment, folder and
log, and dies with the nursery, which dies with the tests.
Each member of a cluster has its own nursery, since processes of one hash alike, and a state that depends on how a
process hashes must be found out. Where the very start of a process matters, nodes are started as users start them.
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
from typing import IO

from chaos.harness.builds import tree_environ

LOADED = (
    "uvloop",
    "runstate_api.cli",
    "runstate_api.app",
    "runstate_cluster.node",
)  # what `runstate node` imports once it runs
_TIED = Path(__file__).with_name("die_with_parent.py")
_REQUEST_BYTES = 200_000


class Born:
    """A process of a nursery, as `subprocess.Popen` has its own ones."""

    def __init__(self, pid: int, ends: socket.socket) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._ends = ends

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
        if self.returncode is None and select.select([self._ends], [], [], timeout)[0]:
            self.returncode = int(self._ends.recv(16) or -signal.SIGKILL)
            self._ends.close()
        return self.returncode


class Nursery:
    """A process that waits to be told what to give birth to."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._asks, told = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with told:
            command = [sys.executable, "-m", "chaos.harness.fork_server"]
            self._process = subprocess.Popen(
                [sys.executable, "-IS", str(_TIED), str(os.getpid()), *command], stdin=told.fileno(), env=dict(environ)
            )
        self.pid = self._process.pid
        atexit.register(self._close)

    def bear(self, command: Sequence[str], log: IO[bytes], environ: Mapping[str, str], directory: Path) -> Born:
        """Start what `python -m MODULE …` would."""
        interpreter, option, *module_and_arguments = command
        assert (interpreter, option) == (sys.executable, "-m"), command
        ends, tells = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        asked = json.dumps([module_and_arguments, dict(environ), str(directory)]).encode()
        with tells:
            socket.send_fds(self._asks, [asked], [log.fileno(), tells.fileno()])
        return Born(int(self._asks.recv(16)), ends)

    def _close(self) -> None:
        self._asks.close()
        self._process.wait()


@cache
def nursery(member: str) -> Nursery:
    """That of a member of clusters, for as long as this process lives."""
    return Nursery(tree_environ())


def main() -> int:
    """In the nursery: give birth whenever told to, and tell each one's end."""
    from runstate_api.cli.node.parent_watch import die_with
    from runstate_api.dispatch.operations import decoder_for
    from runstate_statemachine.core.declarations import OPERATIONS

    for module in LOADED:
        import_module(module)
    for declared in OPERATIONS.values():
        if declared.path:
            decoder_for(declared)
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the tests, which end what they started
    asked, own_pid = socket.socket(fileno=0), os.getpid()
    living: dict[int, tuple[int, int]] = {}  # by a descriptor that tells of its end: who, and where to say it
    while True:
        for ready in select.select([asked.fileno(), *living], [], [])[0]:
            if ready != asked.fileno():
                pid, tells = living.pop(ready)
                status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                with suppress(BrokenPipeError):  # nobody wants to know
                    os.write(tells, str(status).encode())
                os.close(ready)
                os.close(tells)
                continue
            request, descriptors, _, _ = socket.recv_fds(asked, _REQUEST_BYTES, 2)
            if not request:
                return 0
            log, tells = descriptors
            pid = os.fork()
            if not pid:
                sys.argv, environ, directory = json.loads(request)
                _become(log, environ, directory)
                if die_with(own_pid):
                    run_module(sys.argv[0], run_name="__main__", alter_sys=True)
                return 0
            asked.send(str(pid).encode())
            os.close(log)
            living[os.pidfd_open(pid)] = (pid, tells)


def _become(log: int, environ: dict[str, str], directory: str) -> None:
    """What exec would have made of this process."""
    nothing = os.open(os.devnull, os.O_RDONLY)
    for descriptor, place in ((nothing, 0), (log, 1), (log, 2)):
        os.dup2(descriptor, place)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.environ.clear()
    os.environ.update(environ)
    os.chdir(directory)


if __name__ == "__main__":
    sys.exit(main())
