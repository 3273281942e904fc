"""A minimal HTTP/1.1 client for one runstate space. It supports only responses with a Content-Length or no body."""

import re
import secrets
from itertools import count
from typing import Any

import msgspec

from ops.bench.framework.connection import Connection
from ops.bench.framework.load import UnexpectedResponse

_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


class HttpConnection(Connection[tuple[int, bytes, bytes]]):
    """A connection whose responses are a status, a head and a body."""

    _received = b""

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        if separator and len(body) >= (int(length[1]) if length else 0):
            self._received = b""
            self.respond((int(head[9:12]), head, body))


class SpaceConnection(HttpConnection):
    """Sends requests to paths below a space. Writes carry an idempotency key, as the SDK's do."""

    def __init__(self, space_path: str, api_key: str) -> None:
        self._space_path = space_path
        self._headers = f"Host: localhost\r\nContent-Type: application/json\r\nAuthorization: Bearer {api_key}\r\n"
        self._name = secrets.token_hex(6)
        self._numbers = count()

    def new_key(self) -> str:
        """Return a string that no connection has returned before."""
        return f"{self._name}-{next(self._numbers)}"

    async def request(self, method: str, path: str, body: object = None, expect: int = 200) -> Any:
        """Send a request and return the decoded response. Raises UnexpectedResponse if it has another status."""
        content = b"" if body is None else msgspec.json.encode(body)
        key = "" if method == "GET" else f"Idempotency-Key: {self.new_key()}\r\n"
        head = f"{method} {self._space_path}{path} HTTP/1.1\r\n{self._headers}{key}Content-Length: {len(content)}"
        status, _, response = await self.exchange(b"%b\r\n\r\n%b" % (head.encode(), content))
        if status != expect:
            raise UnexpectedResponse(f"{method} {path} returned HTTP {status}: {response[:300]!r}")
        return msgspec.json.decode(response)
