"""Temporary PostgreSQL servers on loopback.

Each commit is synced before it is acknowledged. With two standbys, one of them also syncs it, which matches a quorum of
three nodes. PostgreSQL refuses to run as root, so in that case it runs as its package's system user.
"""

import os
import pwd
import secrets
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.harness.ports import PortBlock
from chaos.harness.scratch import scratch_directory
from ops.bench.peers.programs import program, program_version

DBOS_STANDBYS = {"DBOS, with standbys": 2, "DBOS, one server": 0}  # by the name in the tables

_READY_SECONDS = 30.0
_SETTINGS = (
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "fsync=on",
    "synchronous_commit=on",
    "max_connections=200",
    # As the manual advises: the data fits in the buffers, and write volume does not force checkpoints.
    "shared_buffers=1GB",
    "max_wal_size=4GB",
    "random_page_cost=1.1",
)


@dataclass(frozen=True)
class PostgresServer:
    """A primary and its standbys. `pids` are their main processes, whose children serve the connections."""

    url: str
    pids: Sequence[int]
    version: str


@contextmanager
def postgres_server(standbys: int = 0) -> Iterator[PostgresServer]:
    """Start a primary and its standbys. Remove them and their data on exit.

    Raises MissingProgram, or RuntimeError if a server fails to start.
    """
    names = [f"standby{number}" for number in range(1, standbys + 1)]
    quorum = [f"synchronous_standby_names=ANY 1 ({', '.join(names)})"] if names else []
    with PortBlock() as block, scratch_directory("postgres") as directory, ExitStack() as stack:
        port, password = block.ports[0], secrets.token_hex(16)
        url = f"postgresql://postgres:{password}@127.0.0.1:{port}/postgres"
        programs = _Programs(directory)
        programs.create_primary("primary", password)
        pids = [stack.enter_context(programs.serve("primary", port, quorum))]
        for number, name in enumerate(names, 1):
            programs.create_standby(name, url)
            pids.append(stack.enter_context(programs.serve(name, port + number, [])))
        yield PostgresServer(url, pids, program_version("initdb"))


class _Programs:
    """Runs PostgreSQL's programs on the data directories below one directory."""

    def __init__(self, directory: Path) -> None:
        self._bin = Path(program("initdb")).resolve().parent
        self._directory = directory
        self._options: dict[str, Any] = {"cwd": directory}
        if os.geteuid() == 0:
            account = pwd.getpwnam("postgres")
            os.chown(directory, account.pw_uid, account.pw_gid)
            self._options |= {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": ()}

    def create_primary(self, name: str, password: str) -> None:
        secret = self._directory / "secret"
        secret.write_text(password)
        secret.chmod(0o644)  # the enclosing directory is private
        login = ("--username=postgres", f"--pwfile={secret}", "--auth=scram-sha-256")
        self._run("initdb", f"--pgdata={name}", *login, "--encoding=UTF8", "--locale=C")

    def create_standby(self, name: str, primary_url: str) -> None:
        source = (f"--dbname={primary_url}?application_name={name}", "--create-slot", f"--slot={name}")
        self._run("pg_basebackup", f"--pgdata={name}", *source, "--write-recovery-conf", "--checkpoint=fast")

    @contextmanager
    def serve(self, name: str, port: int, settings: Sequence[str]) -> Iterator[int]:
        """Start a server, and yield its process ID once it accepts connections."""
        flags = [word for setting in (*_SETTINGS, f"port={port}", *settings) for word in ("-c", setting)]
        command = [str(self._bin / "postgres"), "-D", name, *flags]
        probe = [str(self._bin / "pg_isready"), "--quiet", "--host=127.0.0.1", f"--port={port}"]
        log = self._directory / f"{name}.log"
        with log.open("wb") as output, subprocess.Popen(command, stderr=output, **self._options) as process:
            try:
                deadline = time.monotonic() + _READY_SECONDS
                while subprocess.run(probe).returncode != 0:
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"PostgreSQL did not start:\n{log.read_text()[-4000:]}")
                    time.sleep(0.05)
                yield process.pid
            finally:
                process.send_signal(signal.SIGQUIT)  # no checkpoint, because the data is discarded

    def _run(self, name: str, *arguments: str) -> None:
        ran = subprocess.run([str(self._bin / name), *arguments], capture_output=True, text=True, **self._options)
        if ran.returncode != 0:
            raise RuntimeError(f"{name} exited with status {ran.returncode}:\n{ran.stdout}{ran.stderr}")
