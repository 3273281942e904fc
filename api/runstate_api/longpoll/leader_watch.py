"""End the requests that require a leader when this node has none, so that their clients can move to another node.

A node that is cut off from its peers applies no entries, so nothing would wake its long polls. Such a request is
cancelled wherever it waits. That proposes nothing, so a position in a wait queue stays for the retry to resume.
"""

import asyncio

from runstate_api.core.replica import Replica
from runstate_api.http.endpoint import Endpoint, Result
from runstate_api.http.request import Call
from runstate_statemachine.schema.errors import UNAVAILABLE, ApiError

CHECK_SECONDS = 0.25
LEADERLESS_CHECKS = 6  # in a row, so that an ordinary election ends no request


class LeaderWatch:
    """The requests in progress that have the header `X-Require-Leader`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._loop = asyncio.get_running_loop()
        self._requests: set[asyncio.Timeout] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def handle(self, endpoint: Endpoint, call: Call) -> Result:
        """Like `endpoint.handle`, but raise UNAVAILABLE if this node stays without a leader."""
        if self._timer is None:
            self._timer = self._loop.call_later(CHECK_SECONDS, self._check, 0)
        request = asyncio.timeout(None)
        try:
            async with request:
                self._requests.add(request)
                return await endpoint.handle(call)
        except TimeoutError:
            if not request.expired():
                raise
            raise _no_leader(call) from None
        finally:
            self._requests.discard(request)

    def _check(self, failed_checks: int) -> None:
        failed_checks = 0 if self._replica.ready else failed_checks + 1
        if failed_checks >= LEADERLESS_CHECKS:
            for request in self._requests:
                request.reschedule(self._loop.time())
            self._requests.clear()
        self._timer = self._loop.call_later(CHECK_SECONDS, self._check, failed_checks) if self._requests else None


def _no_leader(call: Call) -> ApiError:
    text = "this node has no leader; send the request to another node"
    if call.idempotency_key is not None:
        text += " with the same idempotency key, because its outcome is unknown"
    if call.timeout_response is None:
        return ApiError(UNAVAILABLE, text)
    status, body = call.timeout_response
    return ApiError(UNAVAILABLE, text, timeoutResponse={"status": status, "body": body})
