"""The request record: one JSON line per request, written by the load generators and read by the checks.

Timestamps come from the machine's monotonic clock, so they are comparable across processes. A line is written when its
request ends. A killed process may leave a partial last line, which is ignored.
"""

from pathlib import Path
from typing import Any

import msgspec


class Request(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request, including all of its retries.

    Attributes:
        kind: The operation, such as `claim.acquire`.
        key: The idempotency key. A write without one is sent at most once.
        status: The HTTP status, or 0 if there was no response and the outcome is unknown.
        index: The log index at which the request was applied or read.
        position: The request's position in that log entry.
        faults: The error of each failed attempt.
    """

    client: str
    kind: str
    url: str
    method: str
    path: str
    body: dict[str, Any] | None = None
    key: str | None = None
    began_ns: int
    ended_ns: int
    status: int = 0
    reply: dict[str, Any] = {}
    index: int = 0
    position: int = 0
    replayed: bool = False
    faults: list[str] = []

    @property
    def succeeded(self) -> bool:
        return 200 <= self.status < 300

    @property
    def code(self) -> str:
        return str(self.reply["error"]["code"]) if self.status >= 400 else ""


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(Request).decode


def encode_line(request: Request) -> bytes:
    return _encode(request) + b"\n"


def read_records(path: Path) -> list[Request]:
    """Return the complete records in a file, in the order in which the requests ended."""
    lines = path.read_bytes().split(b"\n") if path.exists() else []
    return [_decode(line) for line in lines[:-1]]
