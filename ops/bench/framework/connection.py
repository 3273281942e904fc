"""The base of the load generator's protocol clients.

The generator shares the cores with the servers, so a heavy client library would slow down the system that it measures.
The HTTP, gRPC and Redis clients therefore write prepared bytes, and parse as little as possible.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Generic, Self, TypeVar, cast

ResponseT = TypeVar("ResponseT")


class Connection(asyncio.Protocol, Generic[ResponseT]):
    """A TCP connection with one request in flight. A subclass parses in `data_received`, and calls `respond`."""

    _transport: asyncio.Transport
    _response: asyncio.Future[ResponseT] | None = None

    @asynccontextmanager
    async def open(self, port: int) -> AsyncIterator[Self]:
        """Connect to a loopback port, and close the connection on exit. Raises OSError."""
        await self.connect(port)
        try:
            yield self
        finally:
            self.close()

    async def connect(self, port: int) -> None:
        """Connect to a loopback port. Raises OSError."""
        await asyncio.get_running_loop().create_connection(lambda: self, "127.0.0.1", port)

    def close(self) -> None:
        self._transport.close()

    @property
    def socket(self) -> socket.socket:
        return cast(socket.socket, self._transport.get_extra_info("socket"))

    @property
    def closed(self) -> bool:
        return self._transport.is_closing()

    def exchange(self, request: bytes) -> asyncio.Future[ResponseT]:
        """Send a request. The future raises ConnectionError if the connection closes before the response."""
        if self.closed:
            raise ConnectionError("the connection is closed")
        self._response = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        return self._response

    def respond(self, response: ResponseT) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_result(response)

    def fail(self, error: Exception) -> None:
        if self._response is not None and not self._response.done():
            self._response.set_exception(error)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not an asyncio subclass

    def connection_lost(self, error: Exception | None) -> None:
        self.fail(ConnectionError(f"the server closed the connection: {error}"))
