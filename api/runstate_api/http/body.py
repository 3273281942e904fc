"""Read a request body, within the limits on size, time and total memory."""

import asyncio
import re
from collections.abc import Callable

from aiohttp import StreamReader, web
from aiohttp.http import HttpProcessingError

from runstate_api.core.limits import BODIES_BYTES, BODY_BYTES, BODY_BYTES_FREE, BODY_SECONDS
from runstate_api.http.request import Call
from runstate_statemachine.schema.errors import (
    SERVICE_RATE_LIMITED,
    UNSUPPORTED_MEDIA_TYPE,
    VALIDATION_FAILED,
    ApiError,
)

_CONTINUE = b"HTTP/1.1 100 Continue\r\n\r\n"
_COPIES = 8  # a generous count of the copies of a body between the socket and the snapshot
_PLAIN = re.compile(rb'\s*(?:\{\s*["}]|\Z)')  # the start of a JSON object, or no body


class BodyBudget:
    """The memory that the large bodies of all requests hold together, limited to `bytes_max`.

    Args:
        free_memory: Returns the bytes that the node has left, if it knows. The budget shrinks with them, because a
            request holds several copies of its body, even one that is rejected later.
    """

    def __init__(self, bytes_max: int = BODIES_BYTES, free_memory: Callable[[], int | None] = lambda: None) -> None:
        self.bytes = 0
        self._free_memory = free_memory
        self._bytes_max = bytes_max

    def acquire(self, more: int) -> None:
        """Reserve `more` bytes, or raise SERVICE_RATE_LIMITED and reserve nothing."""
        bytes_max = self._bytes_max
        if (free := self._free_memory()) is not None:
            bytes_max = min(bytes_max, max(2 * BODY_BYTES, free // _COPIES))
        if self.bytes + more > bytes_max:
            text = f"this node is buffering its maximum of {bytes_max} bytes of large bodies; retry later"
            raise ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=1000)
        self.bytes += more

    def release(self, fewer: int) -> None:
        self.bytes -= fewer
        assert self.bytes >= 0, self.bytes


async def read_body(call: Call, content: StreamReader, budget: BodyBudget) -> bytes:
    """Read the whole body of a call.

    A large body is charged to `budget`, and the caller must release `call.held_bytes` afterwards. A rejected body is
    not read to its end, so the connection must be closed after the response.

    Raises:
        ApiError: VALIDATION_FAILED if the body is too large, too slow or malformed. SERVICE_RATE_LIMITED if the budget
            is exhausted.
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
                    budget.acquire(size - call.held_bytes)
                    call.held_bytes = size
                parts.append(part)
    except TimeoutError:
        raise ApiError(VALIDATION_FAILED, f"body: not received within {BODY_SECONDS:g} s") from None
    except web.RequestPayloadError, HttpProcessingError:  # their text may quote the request
        raise ApiError(VALIDATION_FAILED, "body: invalid chunked encoding") from None
    return b"".join(parts)


def encoding_error(encoding: str, body: bytes) -> ApiError | None:
    """Return the error for a body with this `Content-Encoding`, unless it is plain JSON.

    The header alone is not enough, because some clients put a charset there.
    """
    if encoding.strip().lower() in ("", "identity", "utf-8") or _PLAIN.match(body):
        return None
    return ApiError(UNSUPPORTED_MEDIA_TYPE, "body: Content-Encoding is not supported; send uncompressed JSON")


def _too_long() -> ApiError:
    return ApiError(VALIDATION_FAILED, f"body exceeds {BODY_BYTES} bytes")
