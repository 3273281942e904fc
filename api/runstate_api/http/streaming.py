"""Streamed responses, for long or endless bodies. They are sent as fast as the client reads them.

The connection closes after each one, because closing early is the only way to signal an aborted stream.
"""

from collections.abc import Mapping

from aiohttp import web

from runstate_api.http.request import Call

SERVER = "runstate"  # aiohttp's default Server header reveals its version and Python's


class StreamedResponse:
    """A 200 response whose headers are sent with the first part."""

    def __init__(self, call: Call, content_type: str, headers: Mapping[str, str] | None = None) -> None:
        self._call = call
        common = {
            "Content-Type": content_type,
            "Cache-Control": "no-store",
            "X-Accel-Buffering": "no",  # nginx would hold back the parts until its buffer is full
            "X-Request-Id": call.id,
            "Server": SERVER,
        }
        self.response = web.StreamResponse(headers={**common, **(headers or {})})
        self.response.force_close()

    async def write(self, part: bytes) -> None:
        """Send one part. Raises ConnectionError if the client has disconnected."""
        assert self._call.request is not None
        self._call.streaming = True
        writer = await self.response.prepare(self._call.request)
        assert writer is not None, "the response has ended"
        await self.response.write(part)
        await writer.drain()  # aiohttp drains only every 64 KiB, but `SlowClients` needs a full buffer not to grow

    async def end(self) -> None:
        """Finish the response. Raises ConnectionError if the client has disconnected."""
        await self.write(b"")  # sends the headers if there was no part
        await self.response.write_eof()
