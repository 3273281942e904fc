"""Reserve loopback ports so that test processes on one machine never collide.

A block has ten ports. Its first port stays bound while the block is in use, which acts as a lock across pytest runs.
All blocks lie below the kernel's ephemeral port range.
"""

import atexit
import os
import socket
from collections.abc import Iterator
from functools import cache
from itertools import cycle
from types import TracebackType

HOST = "127.0.0.1"
FIRST, LAST, SIZE = 17_000, 31_000, 10
_STRIDE = 40  # blocks between the search offsets of two xdist workers


class PortBlock:
    """Nine consecutive free `ports`, reserved until `close`."""

    def __init__(self) -> None:
        blocks = (LAST - FIRST) // SIZE
        worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])
        start = worker * _STRIDE
        for step in range(blocks):
            first = FIRST + (start + step) % blocks * SIZE
            guard = _bind(first)
            if guard is None:
                continue
            ports = range(first + 1, first + SIZE)
            if all(_is_free(port) for port in ports):
                self._guard = guard
                self.ports = list(ports)
                return
            guard.close()
        raise RuntimeError(f"failed to reserve {SIZE} consecutive ports between {FIRST} and {LAST}: all are in use")

    def close(self) -> None:
        self._guard.close()

    def __enter__(self) -> "PortBlock":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def _bind(port: int) -> socket.socket | None:
    probe = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    # Bind as the servers do, so that a port with connections in TIME_WAIT counts as free.
    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        probe.bind((HOST, port))
        # With SO_REUSEADDR, only a listening socket excludes other sockets from its port.
        probe.listen(1)
    except OSError:
        probe.close()
        return None
    return probe


def _is_free(port: int) -> bool:
    probe = _bind(port)
    if probe is None:
        return False
    probe.close()
    return True


def free_addresses(count: int) -> list[str]:
    """Loopback addresses that neither another test process nor an outgoing connection can take."""
    ports = _reserved_ports()
    return [f"{HOST}:{next(ports)}" for _ in range(count)]


@cache
def _reserved_ports() -> Iterator[int]:
    """The ports of this process, in rotation. There are more than any one test uses."""
    blocks = [PortBlock() for _ in range(5)]
    for block in blocks:
        atexit.register(block.close)
    return cycle(port for block in blocks for port in block.ports)
