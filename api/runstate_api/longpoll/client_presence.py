"""Track whether any client is still connected and waiting for a response.

There is usually one connection. A client that reconnects with the same idempotency key joins the original operation, so
there can be several. The client is gone once none has been connected for the grace period.
"""

import asyncio
from collections.abc import Callable

from runstate_api.http.connection import Connection


class ClientPresence:
    """The connections that wait for one response.

    Attributes:
        gone: No client has been connected for `grace_seconds`.
    """

    __slots__ = ("_callbacks", "_connections", "_grace_seconds", "_loop", "_timer", "gone")

    def __init__(self, grace_seconds: float = 0.0) -> None:
        self._loop = asyncio.get_running_loop()
        self._grace_seconds = grace_seconds
        self._connections: dict[Connection, Callable[[], None]] = {}
        self._callbacks: list[Callable[[], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self.gone = False

    @property
    def connected(self) -> bool:
        """Whether a client is connected now."""
        return bool(self._connections)

    def join(self, connection: Connection) -> None:
        if connection.lost or connection in self._connections:
            self._check_gone()
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

        def lost() -> None:
            self._connections.pop(connection, None)
            self._check_gone()

        self._connections[connection] = lost
        connection.watch(lost)

    def close(self) -> None:
        """Stop watching all connections."""
        for connection, lost in self._connections.items():
            connection.unwatch(lost)
        self._connections.clear()
        if self._timer is not None:
            self._timer.cancel()

    def on_gone(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the client is gone, or immediately if it already is."""
        self._callbacks.append(callback)
        if self.gone:
            callback()

    def off_gone(self, callback: Callable[[], None]) -> None:
        self._callbacks.remove(callback)

    def _check_gone(self) -> None:
        if self._connections or self.gone or self._timer is not None:
            return
        if self._grace_seconds:
            self._timer = self._loop.call_later(self._grace_seconds, self._mark_gone)
        else:
            self._mark_gone()

    def _mark_gone(self) -> None:
        self._timer = None
        self.gone = True
        for callback in list(self._callbacks):
            callback()
