"""Benchmark workloads. Each repeats one operation on one connection, and is counted and timed as a whole.

Each connection uses its own keys, so there is no contention. Writes carry an idempotency key, as the SDK's do.
"""

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count
from typing import Any

from ops.bench.cluster import BenchCluster
from ops.bench.connection import Answer, Connection

Operation = Callable[[], Awaitable[None]]

BATCH = 32  # operations per request

_connections = count()


@dataclass(frozen=True)
class Place:
    """The URL path of a space, and a run in that space."""

    space_path: str
    scope_id: str


async def open_place(cluster: BenchCluster, name: str = "bench") -> Place:
    """Create a run with this name."""
    connection = await Connection.connect(cluster.nodes[0].host, cluster.nodes[0].port, cluster.api_key)
    run = expect(await connection.request("PUT", f"{cluster.space_path}/runs/{name}", b"{}"), 201)
    connection.close()
    return Place(cluster.space_path, run["id"])


class UnexpectedAnswer(Exception):
    """A server returned an error, which invalidates the measurement."""


def claim_pair(connection: Connection, place: Place) -> Operation:
    """Acquire a claim and release it: two sequential writes."""
    me = f"b{next(_connections)}"
    numbers = count()
    body = json_bytes(key=me, scopeId=place.scope_id, holder=me, holderSession=me, leaseSeconds=60)

    async def operation() -> None:
        number = next(numbers)
        got = await connection.request("POST", f"{place.space_path}/claims", body, f"{me}-{number}")
        token = expect(got, 201)["token"]
        path = f"{place.space_path}/claims/{me}/release"
        expect(await connection.request("POST", path, json_bytes(token=token), f"{me}-{number}-r"), 200)

    return operation


def claim_pairs(connection: Connection, place: Place) -> Operation:
    """Acquire BATCH claims in one request and release them in another."""
    me, numbers = f"b{next(_connections)}", count()
    about = {"scopeId": place.scope_id, "holder": me, "holderSession": me, "leaseSeconds": 60}

    async def batch(operations: list[dict[str, Any]], status: int) -> list[dict[str, Any]]:
        body = json_bytes(operations=operations)
        answer = expect(await connection.request("POST", f"{place.space_path}/batch", body), 200)
        for result in answer["results"]:
            if result["status"] != status:
                raise UnexpectedAnswer(str(result))
        return [result["body"] for result in answer["results"]]

    async def operation() -> None:
        keys = [f"{me}-{number}" for number in range(BATCH)]
        call = f"{me}-{next(numbers)}"
        taken = await batch(
            [_posted("/claims", f"{call}-{key}", {**about, "key": key}) for key in keys],
            201,
        )
        await batch(
            [
                _posted(f"/claims/{one['key']}/release", f"{call}-{one['key']}-r", {"token": one["token"]})
                for one in taken
            ],
            200,
        )

    return operation


def _posted(path: str, idempotency_key: str, body: dict[str, Any]) -> dict[str, Any]:
    return {"method": "POST", "path": path, "idempotencyKey": idempotency_key, "body": body}


def once_pair(connection: Connection, place: Place) -> Operation:
    """Acquire a new `once` key and record its result: two writes."""
    me = f"b{next(_connections)}"
    numbers = count()

    async def operation() -> None:
        key = f"{me}-{next(numbers)}"
        body = json_bytes(key=key, scopeId=place.scope_id, holder=me, holderSession=me, leaseSeconds=60)
        got = await connection.request("POST", f"{place.space_path}/once/acquire", body, key)
        done = json_bytes(key=key, scopeId=place.scope_id, token=expect(got, 200)["token"], result={"ok": True})
        expect(await connection.request("POST", f"{place.space_path}/once/complete", done, f"{key}-c"), 200)

    return operation


def put_run(connection: Connection, place: Place) -> Operation:
    """Create a run with a new name: one write."""
    me = f"b{next(_connections)}"
    numbers = count()

    async def operation() -> None:
        expect(await connection.request("PUT", f"{place.space_path}/runs/{me}-{next(numbers)}", b"{}"), 201)

    return operation


def get_scope(connection: Connection, place: Place) -> Operation:
    """Read a run: one small linearizable read."""

    async def operation() -> None:
        expect(await connection.request("GET", f"{place.space_path}/scopes/{place.scope_id}"), 200)

    return operation


def json_bytes(**values: object) -> bytes:
    """Encode a request body."""
    return json.dumps(values, separators=(",", ":")).encode()


def expect(answer: Answer, status: int) -> dict[str, Any]:
    """Return the response body. Raises UnexpectedAnswer if the status is not the expected one."""
    if answer.status != status:
        raise UnexpectedAnswer(f"HTTP {answer.status}: {answer.body[:300]!r}")
    body: dict[str, Any] = json.loads(answer.body)
    return body
