"""An external resource protected by fencing tokens, as the manual recommends.

It remembers the highest generation of each key and rejects writes with a lower one. Workers send it one JSON line per
write over TCP.
"""

import asyncio
import json
import time

from chaos.history import Observation
from chaos.testbed.background_loop import BackgroundLoop


class FencedResource:
    """The server side of the resource.

    Attributes:
        address: The host:port to pass to `write`.
        facts: One `guard.write` observation per write, in processing order.
    """

    def __init__(self, background: BackgroundLoop) -> None:
        self.facts: list[Observation] = []
        self._highest: dict[str, int] = {}
        self.address = background.serve(self._handle_connection)

    def try_write(self, key: str, generation: int, owner: str) -> bool:
        """Record a write and return whether it is accepted."""
        accepted = generation >= self._highest.get(key, 0)
        if accepted:
            self._highest[key] = generation
        told = {"key": key, "generation": generation, "owner": owner, "accepted": accepted}
        self.facts.append(Observation(time.monotonic_ns(), "guard", "guard.write", told))
        return accepted

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while line := await reader.readline():
                writer.write(json.dumps(self.try_write(**json.loads(line))).encode() + b"\n")
                await writer.drain()
        except OSError, asyncio.CancelledError:  # the worker was killed, or the suite is stopping
            pass
        finally:
            writer.close()


async def write(address: str, key: str, generation: int, owner: str) -> bool:
    """Write to the resource with a fencing token, and return whether the write was accepted."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        writer.write(json.dumps({"key": key, "generation": generation, "owner": owner}).encode() + b"\n")
        return bool(json.loads(await reader.readline()))
    finally:
        writer.close()
