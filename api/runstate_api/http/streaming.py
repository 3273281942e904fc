"""Answers in parts: what is long, or has no end. They go as fast as their reader takes them.

The connection ends behind each, for whoever breaks one off says so by closing it early.
"""

from __future__ import annotations

from collections.abc import Mapping

from aiohttp import web

from runstate_api.http.request import Call

SERVER = "runstate"  # aiohttp's default Server header reveals its version and Python's


class StreamedResponse:
    """A 200 response whose headers are sent with the first part."""

    def __init__(self, call: Call, content_type: str, headers: Mapping[str, str] | None = None) -> None:
        self._call = call
        common = {"Content-Type": content_type, "Cache-Control": "no-store", "X-Request-Id": call.id, "Server": SERVER}
        self.response = web.StreamResponse(headers={**common, **(headers or {})})
        self.response.force_close()

    async def write(self, part: bytes) -> None:
        """Raises ConnectionError when the client has gone."""
        assert self._call.request is not None
        self._call.streaming = True
        writer = await self.response.prepare(self._call.request)
        assert writer is not None, "the response has ended"
        await self.response.write(part)
        await writer.drain()  # aiohttp drains only every 64 KiB, but `Readers` assumes that a full buffer does not grow

    async def end(self) -> None:
        """Say that this was all. Raises ConnectionError when the client has gone."""
        await self.write(b"")  # sends the headers if there was no part
        await self.response.write_eof()
