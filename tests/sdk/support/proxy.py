"""A TCP proxy to one node that can drop a connection between request and response, or freeze it."""

import asyncio
import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any
from urllib.parse import urlsplit

from chaos.harness.ports import HOST
from chaos.harness.waiting import HANG_SECONDS


class Proxy:
    """A proxy for one node, used as a context manager. Its event loop runs in a separate thread."""

    def __init__(self, url: str) -> None:
        """Create a proxy for the node at `url`."""
        parts = urlsplit(url)
        self._target = parts.hostname, parts.port
        self._cut: Callable[[bytes], bool] | None = None
        self._lost: Callable[[bytes], bool] | None = None
        self._late: Callable[[bytes], bool] | None = None
        self._late_may_pass = asyncio.Event()
        self.late = 0  # number of delayed requests
        self._flows = asyncio.Event()
        self._connections: set[asyncio.StreamWriter] = set()
        self.requests: list[bytes] = []  # client data, one item per read
        self.cuts = 0
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)

    def __enter__(self) -> "Proxy":
        self._thread.start()
        self._server = self._do(asyncio.start_server(self._connected, HOST, 0))
        self.url = f"http://{HOST}:{self._server.sockets[0].getsockname()[1]}"
        self.resume()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._do(self._close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def cut_replies(self, to: Callable[[bytes], bool], times: int = 1) -> None:
        """Close the connection instead of forwarding the response, for the given number of matching requests."""
        left = times

        def cut(request: bytes) -> bool:
            nonlocal left
            if left and to(request):
                left -= 1
                return True
            return False

        self._cut = cut

    def lose(self, which: Callable[[bytes], bool] | None) -> None:
        """Close the connection instead of forwarding matching requests."""
        self._lost = which

    def keep_back(self, which: Callable[[bytes], bool]) -> None:
        """Delay matching requests until `resume`, and then forward them even if the client has given up."""
        self._late_may_pass = asyncio.Event()
        self._late = which

    def freeze(self) -> None:
        """Stop forwarding in both directions, without closing connections."""
        self._do(self._set(False))

    def resume(self) -> None:
        """Forward all delayed data and resume normal operation."""
        self._do(self._set(True))

    @property
    def open(self) -> int:
        """The number of open client connections."""
        return len(self._connections)

    def _do(self, call: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result(HANG_SECONDS)

    async def _set(self, flows: bool) -> None:
        if flows:
            self._late = None
            self._late_may_pass.set()
            self._flows.set()
        else:
            self._flows.clear()

    async def _close(self) -> None:
        self._server.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        doomed: list[bool] = []
        try:
            node_reader, node_writer = await asyncio.open_connection(*self._target)
            try:
                back = asyncio.ensure_future(self._pass(node_reader, writer, doomed))
                forth = asyncio.ensure_future(self._pass_requests(reader, node_writer, doomed))
                await asyncio.wait([back, forth], return_when=asyncio.FIRST_COMPLETED)
                back.cancel()
                forth.cancel()
                await asyncio.gather(back, forth, return_exceptions=True)
            finally:
                node_writer.close()
        except (OSError, asyncio.CancelledError):
            pass
        finally:
            self._connections.discard(writer)
            writer.close()

    async def _pass_requests(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, doomed: list[bool]
    ) -> None:
        while data := await reader.read(1 << 20):
            await self._flows.wait()
            self.requests.append(data)
            if self._cut is not None and self._cut(data):
                doomed.append(True)
            if self._lost is not None and self._lost(data):
                return
            if self._late is not None and self._late(data):
                self.late += 1
                await self._late_may_pass.wait()
            writer.write(data)
            await writer.drain()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, doomed: list[bool]) -> None:
        while data := await reader.read(1 << 20):
            await self._flows.wait()
            if doomed:
                self.cuts += 1
                return
            writer.write(data)
            await writer.drain()
