"""Temporary PostgreSQL servers on loopback, with fresh data and default settings.

Each commit is synced before it is acknowledged. With two standbys, one of them also syncs it, which matches a quorum of
three nodes. PostgreSQL refuses to run as root, so in that case it runs as its package's system user.
"""

import contextlib
import os
import pwd
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from ops.bench.cluster import BUILD
from ops.bench.peers.programs import program
from runstate_api.cli.local.directory import free_block

STANDBYS = 2
READY_SECONDS = 30.0
_STOP_SECONDS = 15.0
_FIRST_PORT = 25_430
_SETTINGS = ("listen_addresses=127.0.0.1", "unix_socket_directories=", "fsync=on", "synchronous_commit=on")


@dataclass(frozen=True)
class Servers:
    """A primary and its standbys. The database user is `postgres`."""

    port: int
    password: str
    processes: Sequence["subprocess.Popen[bytes]"]

    def pids(self) -> list[int]:
        """The servers' current process IDs, without autovacuum processes, which may exit at any time."""
        found = []
        for process in self.processes:
            server = psutil.Process(process.pid)
            found.append(server.pid)
            for child in server.children():
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "autovacuum worker" not in " ".join(child.cmdline()):
                        found.append(child.pid)
        return found


@contextlib.contextmanager
def postgres(standbys: int = 0) -> Iterator[Servers]:
    """Start a primary and its standbys in a new directory below `build/`, and remove them all on exit.

    Raises MissingProgram, or RuntimeError if a server fails to start.
    """
    with tempfile.TemporaryDirectory(prefix="postgres-", dir=BUILD) as folder, contextlib.ExitStack() as stack:
        making = _Making(Path(program("initdb")).parent, Path(folder), stack)
        port = free_block(_FIRST_PORT, 1 + standbys)
        assert port is not None
        making.initialize()
        names = [f"standby{number}" for number in range(1, standbys + 1)]
        making.start("primary", port, f"synchronous_standby_names=ANY 1 ({', '.join(names)})" if names else "")
        for number, name in enumerate(names, 1):
            making.copy(name, port)
            making.start(name, port + number, "")
        yield Servers(port, making.password, making.processes)


@dataclass
class _Making:
    programs: Path
    folder: Path
    stack: contextlib.ExitStack
    password: str = field(default_factory=lambda: secrets.token_hex(16))
    processes: list["subprocess.Popen[bytes]"] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._as_user: dict[str, object] = {}
        if os.geteuid() == 0:
            account = _account()
            os.chown(self.folder, account.pw_uid, account.pw_gid)
            self._as_user = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": ()}

    def initialize(self) -> None:
        secret = self.folder / "secret"
        secret.write_text(self.password)
        secret.chmod(0o644)  # the enclosing directory is private
        self._run(
            "initdb",
            f"--pgdata={self.folder / 'primary'}",
            "--username=postgres",
            f"--pwfile={secret}",
            "--auth=scram-sha-256",
            "--encoding=UTF8",
            "--locale=C",
        )

    def copy(self, name: str, port: int) -> None:
        """Create a standby of the server at the given port."""
        who = f"host=127.0.0.1 port={port} user=postgres password={self.password} application_name={name}"
        self._run(
            "pg_basebackup",
            f"--pgdata={self.folder / name}",
            f"--dbname={who}",
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--create-slot",
            f"--slot={name}",
        )

    def start(self, name: str, port: int, more: str) -> None:
        """Start the server and wait until it accepts connections."""
        settings = [*_SETTINGS, f"port={port}", *([more] if more else [])]
        command = [str(self.programs / "postgres"), "-D", str(self.folder / name)]
        command += [part for setting in settings for part in ("-c", setting)]
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.folder, **self._as_user)  # type: ignore[call-overload]
        self.stack.callback(_stop, process)
        self.processes.append(process)
        deadline = time.monotonic() + READY_SECONDS
        ready = [str(self.programs / "pg_isready"), "--quiet", "--host=127.0.0.1", f"--port={port}"]
        while subprocess.run(ready).returncode != 0:
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"PostgreSQL does not start:\n{(self.folder / f'{name}.log').read_text()[-4000:]}")
            time.sleep(0.05)

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self.programs / program), *arguments]
        ran = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, **self._as_user)  # type: ignore[call-overload]
        if ran.returncode != 0:
            raise RuntimeError(f"{program} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}")


def _account() -> pwd.struct_passwd:
    for name in ("postgres", "nobody"):
        with contextlib.suppress(KeyError):
            return pwd.getpwnam(name)
    raise RuntimeError("PostgreSQL does not run as root, and there is no user `postgres` that it could run as")


def _stop(process: "subprocess.Popen[bytes]") -> None:
    """Stop the server immediately, because its data is discarded anyway."""
    process.send_signal(signal.SIGQUIT)
    try:
        process.wait(_STOP_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
