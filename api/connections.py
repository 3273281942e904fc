"""The connections of one listening socket, from when they are accepted until the last one has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeAlias

from aiohttp import web

from api.connection import Connection
from api.failures import as_refused
from api.http_protocol import make_server
from api.readers import Readers
from api.respond import Rendered, Responder
from api.room import Room
from api.stall import StallWatch
from statemachine.errors import Refused

Handle: TypeAlias = Callable[
    [Connection, web.BaseRequest, bytes | None], Awaitable[Rendered | web.StreamResponse | None]
]


class Connections:
    """Called, it makes the protocol of a new one. handle: gives the answer to a request, whatever happens."""

    def __init__(self, handle: Handle, responder: Responder, request_id: Callable[[], str], room: Room) -> None:
        self.handle = handle
        self.server = make_server()
        self._responder = responder
        self._request_id = request_id
        self.room = room
        self.readers = Readers()
        self.stall_watch = StallWatch(self.drop_all)
        self._open: set[Connection] = set()
        self._empty: asyncio.Future[None] | None = None

    def __call__(self) -> Connection:
        return Connection(self)

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._open))

    def enter(self, connection: Connection) -> Refused | None:
        """A connection was made; why it cannot stay, if so."""
        self._open.add(connection)
        return self.room.enter(connection)

    def leave(self, connection: Connection) -> None:
        """It has ended."""
        self._open.discard(connection)
        self.room.leave(connection)
        self.readers.leave(connection)
        if not self._open and self._empty is not None and not self._empty.done():
            self._empty.set_result(None)

    async def wait_empty(self, seconds: float) -> None:
        """Wait until there is no connection, at most that long."""
        if self._open:
            self._empty = asyncio.get_running_loop().create_future()
            await asyncio.wait((self._empty,), timeout=seconds)

    def close_quiet(self) -> None:
        """End those on which nothing is being answered."""
        for connection in self:
            if connection.quiet:
                connection.close()

    async def end(self, seconds: float) -> None:
        """End them all. What is being answered has that long."""
        self.close_quiet()
        await self.wait_empty(seconds)
        late = [connection.serving for connection in self if connection.serving is not None]
        self.drop_all()
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)

    def drop_all(self) -> None:
        """End every connection at once, with whatever was sent on it."""
        for connection in self:
            connection.drop()

    def refusal(self, error: Exception) -> bytes:
        """Render the response to an error that occurred outside the request handler."""
        request_id = self._request_id()
        return self._responder.refused(request_id, as_refused(error, request_id), 0, keep_alive=False).data
