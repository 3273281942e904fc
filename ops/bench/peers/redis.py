"""A temporary Redis server without replicas. It syncs each write before it responds."""

import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from chaos.harness.ports import PortBlock
from chaos.harness.scratch import scratch_directory
from ops.bench.peers.programs import program, program_version

_READY_SECONDS = 10.0
# Snapshots and log rewrites are off, so Redis pays for nothing but the sync.
_SETTINGS = {"appendonly": "yes", "appendfsync": "always", "save": "", "auto-aof-rewrite-percentage": "0"}


@dataclass(frozen=True)
class RedisServer:
    port: int
    pid: int
    version: str

    @property
    def url(self) -> str:
        return f"redis://127.0.0.1:{self.port}"


@contextmanager
def redis_server() -> Iterator[RedisServer]:
    """Start Redis and wait until it responds. Remove it and its data on exit. Raises MissingProgram."""
    with PortBlock() as block, scratch_directory("redis") as directory:
        port = block.ports[0]
        settings = {**_SETTINGS, "bind": "127.0.0.1", "port": str(port), "dir": str(directory)}
        flags = [word for name, value in settings.items() for word in (f"--{name}", value)]
        with subprocess.Popen([program("redis-server"), *flags], stdout=subprocess.DEVNULL) as process:
            try:
                deadline = time.monotonic() + _READY_SECONDS
                while not _responds(port):
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"Redis did not start on port {port}")
                    time.sleep(0.05)
                yield RedisServer(port, process.pid, program_version("redis-server"))
            finally:
                process.kill()


def _responds(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(16) == b"+PONG\r\n"
    except OSError:
        return False
