"""The body of a request, up to its bound and no further."""

from __future__ import annotations

import asyncio

from aiohttp import StreamReader, web
from aiohttp.http import HttpProcessingError

from runstate_api.core.limits import BODIES_BYTES, BODY_BYTES, BODY_BYTES_FREE, BODY_SECONDS
from runstate_api.http.request import Call
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED, VALIDATION_FAILED, ApiError

_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"


class BodyBudget:
    """Bytes of large bodies that a node holds, of all requests together. bytes_max: how many it may."""

    def __init__(self, bytes_max: int = BODIES_BYTES) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max

    def acquire(self, more: int) -> None:
        """Raises SERVICE_RATE_LIMITED, and then takes nothing."""
        if self.bytes + more > self._bytes_max:
            text = f"the node holds its maximum of {self._bytes_max} bytes of large bodies"
            raise ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=1000)
        self.bytes += more

    def release(self, fewer: int) -> None:
        self.bytes -= fewer
        assert self.bytes >= 0, self.bytes


async def read_body(call: Call, content: StreamReader, held: BodyBudget) -> bytes:
    """All of the call's body. held: asked for room for a large one before it is kept; the call has to give it back.

    Raises VALIDATION_FAILED when the body is too long, comes too slowly or is broken, else SERVICE_RATE_LIMITED.

    A refused body is not read to its end; the connection has to be closed behind the answer.
    """
    assert call.request is not None
    assert call.connection is not None
    headers = call.request.headers
    length = headers.get("Content-Length")
    if length is not None and int(length) > BODY_BYTES:
        raise _too_long()
    if headers.get("Expect", "").lower() == "100-continue":
        call.connection.write(_CONTINUE)
    parts: list[bytes] = []
    size = 0
    try:
        async with asyncio.timeout(BODY_SECONDS):
            while not content.at_eof():
                part = await content.readany()
                size += len(part)
                if size > BODY_BYTES:
                    raise _too_long()
                if size > BODY_BYTES_FREE:
                    held.acquire(size - call.held_bytes)
                    call.held_bytes = size
                parts.append(part)
    except TimeoutError:
        raise ApiError(VALIDATION_FAILED, f"body: did not come within {BODY_SECONDS:g} s") from None
    except (web.RequestPayloadError, HttpProcessingError):  # their text may quote the request
        raise ApiError(VALIDATION_FAILED, "body: is broken: its chunked encoding is invalid") from None
    return b"".join(parts)


def _too_long() -> ApiError:
    return ApiError(VALIDATION_FAILED, f"body exceeds {BODY_BYTES} bytes")
