"""Operations with an idempotency key that are under way at this node, so that a repeat waits for the first.

The machine gives a repeat the first answer once there is one; before that it would run a second time or, if both
were proposed together, the answer to it would come from a race. What ends without success leaves nothing behind, and
the repeat then runs as if it were the first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import TracebackType
from typing import TypeAlias

from runstate_api.core.limits import GRACE_SECONDS
from runstate_api.http.connection import Connection
from runstate_api.longpoll.client_presence import ClientPresence


class InFlightOperation:
    """One operation under way, used as a context manager by the call that runs it. key: with its space."""

    __slots__ = ("_all", "_ended", "_key", "joined", "presence")

    def __init__(self, all_: InFlight, key: tuple[str, str]) -> None:
        self._all = all_
        self._key = key
        self._ended: asyncio.Future[None] | None = None
        self.joined: list[Connection] = []  # of repeats that came before it began to wait
        self.presence: ClientPresence | None = None  # while it waits on purpose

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
        """Wait for its end. connection: of the repeat; as long as it is there, somebody wants the answer."""
        if connection is not None:
            if self.presence is not None:
                self.presence.join(connection)
            else:
                self.joined.append(connection)
        if self._ended is None:
            self._ended = asyncio.get_running_loop().create_future()
        await asyncio.shield(self._ended)


InFlight: TypeAlias = dict[tuple[str, str], InFlightOperation]


@contextmanager
def track_presence(connection: Connection | None, running: InFlightOperation | None) -> Iterator[ClientPresence]:
    """Who wants the answer of an operation that waits on purpose: its caller, and those who repeat it.

    running: of an operation with an idempotency key; its caller may go and come back within a moment.
    """
    with closing(ClientPresence(0.0 if running is None else GRACE_SECONDS)) as presence:
        joined = [] if running is None else running.joined
        if running is not None:
            running.presence = presence
        for one in (connection, *joined):
            if one is not None:
                presence.join(one)
        yield presence
