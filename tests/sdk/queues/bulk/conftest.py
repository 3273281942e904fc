"""A client whose HTTP requests are recorded, and can be intercepted."""

import json
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from chaos.harness.cluster import Space
from runstate import Runstate
from runstate._core.transport.http import HttpClient, Response
from tests.sdk.support.settings import options


@dataclass(frozen=True)
class Operation:
    """A request, or one item of a batch. `path` is relative to the space."""

    method: str
    path: str
    body: Any


class Traffic:
    """The requests of all clients in this process.

    Attributes:
        requests: The operations of each request.
        responses: The body of each response.
        after: Runs on the private loop before a response reaches its client. It may wait or raise.
    """

    def __init__(self) -> None:
        self.requests: list[list[Operation]] = []
        self.responses: list[bytes] = []
        self.after: Callable[[list[Operation]], Awaitable[None]] | None = None

    def to(self, suffix: str) -> list[Operation]:
        """Return the operations whose path ends with `suffix`."""
        return [each for request in list(self.requests) for each in request if each.path.endswith(suffix)]

    @property
    def writes(self) -> int:
        return sum(each.method != "GET" for request in list(self.requests) for each in request)


def _operations(method: str, target: str, body: Any) -> list[Operation]:
    if target.endswith("/batch"):
        return [_operations(item["method"], item["path"], item.get("body"))[0] for item in body["operations"]]
    path = target.partition("?")[0]
    return [Operation(method, "/" + path.split("/", 4)[4] if path.startswith("/v1/spaces/") else path, body)]


@pytest.fixture
def traffic(monkeypatch: pytest.MonkeyPatch) -> Traffic:
    recorded, send = Traffic(), HttpClient.send

    async def recording(
        self: HttpClient, method: str, url: str, target: str, headers: Any, data: bytes | None, within_seconds: float
    ) -> Response:
        operations = _operations(method, target, json.loads(data or b"null"))
        recorded.requests.append(operations)
        response = await send(self, method, url, target, headers, data, within_seconds)
        assert isinstance(response.body, bytes)
        recorded.responses.append(response.body)
        if recorded.after is not None:
            await recorded.after(operations)
        return response

    monkeypatch.setattr(HttpClient, "send", recording)
    monkeypatch.setattr(
        "runstate._core.session.cancellations.INTERVAL_SECONDS", 3600
    )  # its polls would count as writes
    return recorded


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


@pytest.fixture
def client(shared_space: Space, name: str) -> Iterator[Runstate]:
    with Runstate(**options(shared_space, run=name)) as made:
        yield made
