"""Track the operations with an idempotency key that are in flight on this node, so that a retry waits for the original.

The state machine replays a response only once it exists. An earlier retry would run a second time, or race with the
original. If the original is rejected, so is a retry that was already waiting for it.
"""

import asyncio
from contextlib import closing
from types import TracebackType
from typing import TypeAlias

from runstate_api.core.limits import GRACE_SECONDS
from runstate_api.http.connection import Connection
from runstate_api.longpoll.client_presence import ClientPresence


class InFlightOperation:
    """A context manager that registers an operation while it runs. `key` is (space ID, idempotency key)."""

    __slots__ = ("_all", "_ended", "_key", "joined", "presence")

    def __init__(self, all_: InFlight, key: tuple[str, str]) -> None:
        self._all = all_
        self._key = key
        self._ended: asyncio.Future[None] | None = None
        self.joined: list[Connection] = []  # retries that arrived before the operation began to wait
        self.presence: ClientPresence | None = None  # set once the operation waits

    def __enter__(self) -> InFlightOperation:
        self._all[self._key] = self
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        del self._all[self._key]
        if self._ended is not None:
            self._ended.set_result(None)

    async def wait_ended(self, connection: Connection | None) -> None:
        """Wait for the operation to finish. The retry's `connection` counts as a present client meanwhile."""
        if connection is not None:
            if self.presence is not None:
                self.presence.join(connection)
            else:
                self.joined.append(connection)
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._ended)


InFlight: TypeAlias = dict[tuple[str, str], InFlightOperation]


def track_presence(connection: Connection | None, running: InFlightOperation | None) -> closing[ClientPresence]:
    """Track the clients that want a waiting operation's response: the original caller and its retries.

    `running` is set if the operation has an idempotency key. Its client then has GRACE_SECONDS to reconnect.
    """
    presence = ClientPresence(0.0 if running is None else GRACE_SECONDS)
    joined = [] if running is None else running.joined
    if running is not None:
        running.presence = presence
    for one in (connection, *joined):
        if one is not None:
            presence.join(one)
    return closing(presence)
