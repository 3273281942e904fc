"""A temporary Redis server that syncs each write before responding, and its workloads.

There is no replication. Locks follow the Redis documentation: SET NX PX, and a script that deletes the key if the
caller still owns it. A queue is a list, from which a job moves to its worker's list until it is done. The job of a
crashed worker stays there until application code recovers it.
"""

import asyncio
import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from typing import Any, cast

import hiredis

from ops.bench.cluster import BUILD
from ops.bench.peers.programs import program
from ops.bench.works import Operation, UnexpectedAnswer
from runstate_api.cli.local.directory import free_block

READY_SECONDS = 10.0
_LEASE_MS = 60_000
_RELEASE = 'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end'

_names = count()


class RedisConnection(asyncio.Protocol):
    """A connection with one command in flight. It uses the same parser as Redis's own clients."""

    def __init__(self) -> None:
        self._reader = hiredis.Reader()
        self._answer: asyncio.Future[Any] | None = None
        self._transport: asyncio.Transport

    async def command(self, *words: str) -> Any:
        """Send a command. Raises UnexpectedAnswer on an error, or ConnectionError if the connection closes."""
        self._answer = asyncio.get_running_loop().create_future()
        self._transport.write(hiredis.pack_command(cast(Any, words)))
        answer = await self._answer
        if isinstance(answer, hiredis.ReplyError):
            raise UnexpectedAnswer(str(answer))
        return answer

    def close(self) -> None:
        self._transport.close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not an asyncio subclass

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        answer = self._reader.gets()
        if answer is not False and self._answer is not None and not self._answer.done():
            self._answer.set_result(answer)

    def connection_lost(self, error: Exception | None) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(ConnectionError(f"Redis closed the connection: {error}"))


@dataclass(frozen=True)
class RedisServer:
    port: int
    pid: int

    async def connect(self) -> RedisConnection:
        """Connect, retrying until the server accepts connections."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(READY_SECONDS):
            while True:
                with contextlib.suppress(OSError):
                    return (await loop.create_connection(RedisConnection, "127.0.0.1", self.port))[1]
                await asyncio.sleep(0.05)


@contextlib.contextmanager
def redis_server() -> Iterator[RedisServer]:
    """Start Redis in a new directory below `build/`, and remove both on exit. Raises MissingProgram."""
    redis, port = program("redis-server"), free_block(26_379, 1)
    assert port is not None
    with tempfile.TemporaryDirectory(prefix="redis-", dir=BUILD) as folder:
        options = {"port": port, "bind": "127.0.0.1", "dir": folder, "appendonly": "yes", "appendfsync": "always"}
        options |= {"save": "", "auto-aof-rewrite-percentage": 0}
        command = [redis, *(word for name, value in options.items() for word in (f"--{name}", str(value)))]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT) as process:
            try:
                yield RedisServer(port, process.pid)
            finally:
                process.kill()


async def lock(connection: RedisConnection) -> Operation:
    """Set a key if it is absent, then delete it with the script: two writes."""
    key, token = f"lock:{next(_names)}", "token"
    release = await connection.command("SCRIPT", "LOAD", _RELEASE)

    async def operation() -> None:
        if await connection.command("SET", key, token, "NX", "PX", str(_LEASE_MS)) is None:
            raise UnexpectedAnswer(f"{key} was there already")
        if await connection.command("EVALSHA", release, "1", key, token) != 1:
            raise UnexpectedAnswer(f"{key} was not there any more")

    return operation


async def queue_round(connection: RedisConnection, payload: dict[str, str]) -> Operation:
    """Push a job, move the oldest job to this worker's list, then remove it: three writes."""
    mine, numbers = f"worker:{next(_names)}", count()

    async def operation() -> None:
        job = json.dumps({"key": f"{mine}-{next(numbers)}", "input": payload})
        await connection.command("LPUSH", "queue", job)
        taken = await connection.command("RPOPLPUSH", "queue", mine)
        if taken is None or await connection.command("LREM", mine, "1", taken) != 1:
            raise UnexpectedAnswer("there was no job")

    return operation
