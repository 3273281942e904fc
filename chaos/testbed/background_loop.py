"""An event loop in a background thread, which serves the suite's sockets while the main thread injects faults."""

import asyncio
import threading
import weakref
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, TypeVar

T = TypeVar("T")

HOST = "127.0.0.1"
_CALL_TIMEOUT_SECONDS = 10.0

ConnectionHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Coroutine[Any, Any, None]]


class BackgroundLoop:
    """A context manager that runs the loop. On exit it closes all of the loop's servers, tasks and connections."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._servers: list[asyncio.Server] = []
        self._open: weakref.WeakSet[asyncio.WriteTransport] = weakref.WeakSet()
        self._thread = threading.Thread(target=self._loop.run_forever, name="background", daemon=True)

    def __enter__(self) -> BackgroundLoop:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.run(self._shut_down())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. Call this from another thread."""
        return asyncio.run_coroutine_threadsafe(call, self._loop).result(_CALL_TIMEOUT_SECONDS)

    def call_soon(self, call: Callable[[], object]) -> None:
        """Schedule a callback on the loop."""
        self._loop.call_soon_threadsafe(call)

    def serve(self, connected: ConnectionHandler) -> str:
        """Listen on a free port, handle each connection on the loop, and return the address as host:port."""

        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._open.add(writer.transport)
            await connected(reader, writer)

        server = self.run(asyncio.start_server(handle, HOST, 0))
        self._servers.append(server)
        return f"{HOST}:{server.sockets[0].getsockname()[1]}"

    async def sockets_at(self, address: str) -> list[Any]:
        """Return the listening socket of a server, and the open ones that it has accepted. Call this on the loop."""
        listening = [each for server in self._servers for each in server.sockets]
        connected = [each.get_extra_info("socket") for each in self._open if not each.is_closing()]
        return [each for each in (*listening, *connected) if f"{HOST}:{each.getsockname()[1]}" == address]

    async def dial(self, host: str, port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a connection that is closed when the loop stops. Call this on the loop."""
        reader, writer = await asyncio.open_connection(host, port)
        self._open.add(writer.transport)
        return reader, writer

    async def _shut_down(self) -> None:
        for server in self._servers:
            server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        for transport in list(self._open):
            transport.abort()  # a closed transport may still be waiting to flush its buffer
        for _ in range(3):
            await asyncio.sleep(0)  # let the transports close their sockets
