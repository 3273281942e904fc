"""A minimal HTTP client for tests. It never retries or follows redirects, so a test sees every response."""

import http.client
import json
import select
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit
from urllib.request import urlopen

# A node without a leader holds a request for up to 8 s.
RESPONSE_TIMEOUT_SECONDS = 12.0

NO_RESPONSE = (OSError, http.client.HTTPException)


@dataclass(frozen=True)
class Reply:
    """An HTTP response. `body` is the JSON object, or {} if empty. Header names are in lower case."""

    status: int
    body: dict[str, Any]
    headers: Mapping[str, str]

    @property
    def code(self) -> str:
        """The error code, or "" for a successful response."""
        return str(self.body["error"]["code"]) if self.status >= 400 else ""

    @property
    def replayed(self) -> bool:
        return self.headers.get("idempotency-replayed") == "true"

    @property
    def index(self) -> tuple[int, int]:
        """The log index at which the request was applied or read, and its position in that entry."""
        index, _, position = self.headers["x-raft-index"].partition("/")
        return int(index), int(position or 0)


class OpenConnection:
    """A keep-alive connection. A request sent on it reaches the node's socket buffer even if the node is paused."""

    def __init__(self, url: str, key: str, within_seconds: float = RESPONSE_TIMEOUT_SECONDS) -> None:
        """Connect and complete one request, to make sure that the node has accepted the connection."""
        self._connection = _connection(url, within_seconds)
        self._headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
        self.send("GET", "/healthz")
        assert self.read_response().status == 200

    def send(self, method: str, path: str, body: object = None) -> None:
        self._connection.request(method, path, body=None if body is None else json.dumps(body), headers=self._headers)

    def read_response(self) -> Reply:
        """Read the response to the last request. Raises an exception in NO_RESPONSE if there is none."""
        return _read(self._connection)

    @property
    def has_response(self) -> bool:
        """Whether unread data has arrived."""
        readable, _, _ = select.select([self._connection.sock], [], [], 0)
        return bool(readable)

    def close(self) -> None:
        self._connection.close()


def call(
    url: str,
    method: str,
    path: str,
    body: object = None,
    *,
    key: str | None = None,
    idempotency_key: str | None = None,
    within_seconds: float = RESPONSE_TIMEOUT_SECONDS,
) -> Reply:
    """Send one request to one node. Raises an exception in NO_RESPONSE on a timeout or connection error."""
    connection = _connection(url, within_seconds)
    headers = {"Content-Type": "application/json"}
    if key is not None:
        headers["Authorization"] = f"Bearer {key}"
    if idempotency_key is not None:
        headers["Idempotency-Key"] = idempotency_key
    try:
        connection.request(method, path, body=None if body is None else json.dumps(body), headers=headers)
        return _read(connection)
    finally:
        connection.close()


def read_text(url: str, within_seconds: float) -> str:
    """Fetch a page that is not JSON, such as `/metrics`."""
    with urlopen(url, timeout=within_seconds) as response:
        page: bytes = response.read()
    return page.decode()


def read_readiness(url: str, within_seconds: float) -> dict[str, Any]:
    """Return the body of a node's `/readyz` with a "ready" key added, or {} if the node does not respond."""
    try:
        reply = call(url, "GET", "/readyz", within_seconds=within_seconds)
    except NO_RESPONSE:
        return {}
    return {**reply.body, "ready": reply.status == 200}


def _connection(url: str, within_seconds: float) -> http.client.HTTPConnection:
    """Create a connection. HTTPS trusts the CA in SSL_CERT_FILE."""
    address = urlsplit(url)
    connect = http.client.HTTPSConnection if address.scheme == "https" else http.client.HTTPConnection
    return connect(address.hostname or "", address.port, timeout=within_seconds)


def _read(connection: http.client.HTTPConnection) -> Reply:
    response = connection.getresponse()
    text = response.read()
    parsed = json.loads(text) if text else {}
    assert isinstance(parsed, dict), text
    return Reply(response.status, parsed, {name.lower(): value for name, value in response.getheaders()})
