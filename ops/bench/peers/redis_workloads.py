"""Workloads for Redis, as its documentation describes them.

A lock is SET NX PX, and a script that deletes the key if the caller still owns it. A queue is a list, from which a job
moves to its worker's list until it is done. It keeps no results and has no leases.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, cast

import hiredis
import msgspec

from ops.bench.framework.connection import Connection
from ops.bench.framework.load import Client, Operation, UnexpectedResponse
from ops.bench.peers.redis import RedisServer
from ops.bench.workloads import LEASE_SECONDS, PAYLOAD

_RELEASE = 'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end'


class RedisConnection(Connection[Any]):
    """Sends one command at a time. It uses the same parser as Redis's own clients."""

    def __init__(self) -> None:
        self._reader = hiredis.Reader()

    async def command(self, *words: str | bytes | int) -> Any:
        """Send a command and return its reply. Raises UnexpectedResponse if that is an error."""
        reply = await self.exchange(hiredis.pack_command(cast(Any, words)))
        if isinstance(reply, hiredis.ReplyError):
            raise UnexpectedResponse(str(reply))
        return reply

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        if (reply := self._reader.gets()) is not False:
            self.respond(reply)


def client(server: RedisServer, workload: Callable[[RedisConnection], Awaitable[Operation]]) -> Client:
    """Return a client of the workload."""

    @asynccontextmanager
    async def open_client(_: int) -> AsyncIterator[Operation]:
        async with RedisConnection().open(server.port) as connection:
            yield await workload(connection)

    return open_client


async def lock(connection: RedisConnection) -> Operation:
    """Set a key if it is absent, then delete it with the script: two writes."""
    key, token = f"lock:{secrets.token_hex(6)}", secrets.token_hex(16)
    release = await connection.command("SCRIPT", "LOAD", _RELEASE)

    async def operation() -> None:
        if await connection.command("SET", key, token, "NX", "PX", 1000 * LEASE_SECONDS) is None:
            raise UnexpectedResponse(f"{key} was already locked")
        if await connection.command("EVALSHA", release, 1, key, token) != 1:
            raise UnexpectedResponse(f"{key} was not locked")

    return operation


async def task(connection: RedisConnection) -> Operation:
    """Push a job, move the oldest job to this worker's list, then remove it: three writes."""
    worker, numbers = f"worker:{secrets.token_hex(6)}", count()

    async def operation() -> None:
        job = msgspec.json.encode({"key": f"{worker}-{next(numbers)}", "input": PAYLOAD})
        await connection.command("LPUSH", "queue", job)
        taken = await connection.command("RPOPLPUSH", "queue", worker)
        if taken is None or await connection.command("LREM", worker, 1, taken) != 1:
            raise UnexpectedResponse("the queue was empty")

    return operation
