"""Run a test against a real HTTP server on a real socket.

    @served
    async def test_something(api: Api) -> None:
        reply = await api.call("POST", "/claims", {...})

The test gets a server over an in-memory replica, with a space and an API key. Its other parameters come from pytest. An
internal error in the state machine or the server fails the test, and so does a response that contradicts the OpenAPI
document. The test runs on a `SteadyLoop`, so a pause of the process uses up none of its timeouts.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import json
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from hashlib import sha256
from typing import Any

import aiohttp
import uvloop
from yarl import URL

from chaos.harness.waiting import BEFORE_EXPIRY_SECONDS
from runstate_api.app import HttpServer
from runstate_api.auth.credentials import Credentials
from runstate_api.core.limits import ClientLimits
from tests.api.support.documented import Documented
from tests.api.support.replica import LocalReplica
from tests.api.support.steady_loop import SteadyLoop

OPERATOR_KEY = "rsop_of-the-tests-of-the-front"
_ABSENT: Any = object()


@dataclass(frozen=True)
class Reply:
    status: int
    headers: Mapping[str, str]
    content: bytes

    @property
    def body(self) -> Any:
        return json.loads(self.content) if self.content else None

    @property
    def error(self) -> Any:
        """The error envelope, checked for its required fields."""
        assert self.status >= 400, (self.status, self.content)
        error = self.body["error"]
        assert set(error) <= {"code", "message", "requestId", "details"}, error
        assert error["requestId"] == self.headers["X-Request-Id"], (error, self.headers)
        assert error["message"], error
        return error

    @property
    def code(self) -> str:
        return "" if self.status < 400 else str(self.error["code"])

    def __getitem__(self, field: str) -> Any:
        assert self.status < 400, (self.status, self.content)
        return self.body[field]


class Api:
    """One server, its replica, and a client."""

    def __init__(self, replica: LocalReplica, server: HttpServer, url: str, session: aiohttp.ClientSession) -> None:
        self.replica = replica
        self.server = server
        self.url = url
        self.session = session
        self.documented = Documented(server.endpoints)
        self.space = ""
        self.key = ""

    @property
    def port(self) -> int:
        port = URL(self.url).port
        assert port is not None
        return port

    async def call(self, method: str, path: str, body: Any = _ABSENT, **options: Any) -> Reply:
        """Call a path of the space with its key. `body` is a JSON value, or raw bytes."""
        return await self.request(method, f"/v1/spaces/{self.space}{path}", body, **{"key": self.key, **options})

    async def operate(self, method: str, path: str, body: Any = _ABSENT, **options: Any) -> Reply:
        """Call the operator API."""
        return await self.request(method, f"/admin/v1{path}", body, **{"key": OPERATOR_KEY, **options})

    async def request(
        self,
        method: str,
        path: str,
        body: Any = _ABSENT,
        *,
        key: str | None = None,
        idempotency_key: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Reply:
        """Send any request. The caller must percent-encode `path`."""
        given = dict(headers or {})
        if key is not None:
            given["Authorization"] = f"Bearer {key}"
        if idempotency_key is not None:
            given["Idempotency-Key"] = idempotency_key
        data = None
        if body is not _ABSENT:
            data = io.BytesIO(body if isinstance(body, bytes) else json.dumps(body).encode())
        async with self.session.request(
            method, URL(self.url + path, encoded=True), data=data, headers=given, allow_redirects=False
        ) as response:
            self.documented.check(method, path, response.status, response.headers)
            return Reply(response.status, response.headers.copy(), await response.read())

    async def wire(self, data: bytes, *, end: bool = False) -> bytes:
        """Send raw bytes on a new connection and read until it closes. If `end` is set, half-close after sending."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(data)
            if end:
                writer.write_eof()
            async with asyncio.timeout(BEFORE_EXPIRY_SECONDS):
                return await reader.read()
        finally:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()

    async def make_key(self, *permissions: str, space: str | None = None) -> str:
        body = {"permissions": list(permissions)} if permissions else {}
        reply = await self.operate("POST", f"/spaces/{space or self.space}/keys", body)
        return str(reply["key"])

    async def make_space(self, name: str = "other") -> str:
        return str((await self.operate("POST", "/spaces", {"name": name}))["id"])

    async def run(self, name: str = "run", **body: Any) -> str:
        return str((await self.call("PUT", f"/runs/{name}", body))["id"])


@asynccontextmanager
async def serving(replica: LocalReplica | None = None, limits: ClientLimits | None = None) -> AsyncIterator[Api]:
    """Start a server with a space and an API key."""
    replica = LocalReplica() if replica is None else replica
    listening = socket.create_server(("127.0.0.1", 0), backlog=1024)
    url = f"http://127.0.0.1:{listening.getsockname()[1]}"
    replica.url = url
    server = HttpServer(replica, Credentials(frozenset({sha256(OPERATOR_KEY.encode()).digest()})), limits)
    await server.listen(listening, "", 0)
    try:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            api = Api(replica, server, url, session)
            api.space = await api.make_space("default")
            api.key = await api.make_key()
            yield api
    finally:
        await server.stop(1.0)


def served(test: Callable[..., Awaitable[None]], loop_type: type[uvloop.Loop] | None = None) -> Callable[..., None]:
    """Run the test in its own event loop, with an `Api` as its first argument."""
    _, *others = inspect.signature(test).parameters.values()

    @wraps(test)
    def run(**arguments: Any) -> None:
        async def scenario() -> None:
            replica = LocalReplica()
            async with serving(replica) as api:
                await test(api, **arguments)
            assert not replica.defects, replica.defects

        logged = _ErrorLog()
        logger = logging.getLogger("runstate.http")
        logger.addHandler(logged)
        try:
            with asyncio.Runner(loop_factory=loop_type or SteadyLoop) as runner:
                runner.run(scenario())
        finally:
            logger.removeHandler(logged)
        assert not logged.records, logged.records

    run.__signature__ = inspect.Signature(others)  # type: ignore[attr-defined]
    del run.__wrapped__  # type: ignore[attr-defined]
    return run


class _ErrorLog(logging.Handler):
    """Collects the errors that the server logs."""

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.records: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(self.format(record))
