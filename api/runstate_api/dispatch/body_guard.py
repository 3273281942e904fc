"""Decide whether and when a request body is parsed, because parsing shares the event loop with Raft.

Only bodies of authenticated callers are parsed. Large bodies are spread over iterations of the loop, so that heartbeats
are handled between them however many arrive together.
"""

import asyncio
from collections import defaultdict

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.limits import PARSE_BYTES, PARSE_BYTES_FREE
from runstate_api.core.replica import Replica
from runstate_api.dispatch.not_found import placeholder_query
from runstate_api.http.request import Call
from runstate_statemachine.core.declarations import Access
from runstate_statemachine.schema.errors import SPACE_SUSPENDED


class BodyGuard:
    def __init__(self, replica: Replica) -> None:
        self._authorizer = Authorizer(replica)
        self._declared = {access: placeholder_query(access) for access in Access}
        self._lock = asyncio.Lock()
        self._space_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._bytes = 0  # admitted since the last pause

    async def admit(self, call: Call, access: Access) -> None:
        """Return when the call's body may be parsed. Raises UNAUTHENTICATED, FORBIDDEN or Unavailable."""
        declared = self._declared[access]
        error = self._authorizer.local_error(call, declared)
        if error is not None and error is not SPACE_SUSPENDED:  # its key is valid; a batch reports that for each item
            await self._authorizer.require(call, declared)  # this node may not have applied a new key yet
        if len(call.body) > PARSE_BYTES_FREE:
            await self.pace(call.space, len(call.body))

    async def pace(self, space: str, size: int) -> None:
        """Wait until `size` more bytes may be parsed. Spaces are served round-robin, so none starves another."""
        async with self._space_locks[space], self._lock:
            if self._bytes + size > PARSE_BYTES:
                await asyncio.sleep(0)
                self._bytes = 0
            self._bytes += size
