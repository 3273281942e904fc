"""Workloads for runstate's HTTP API. Each client uses its own keys, so there is no contention."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from chaos.harness.http import call
from chaos.harness.local_cluster import LocalCluster, Node
from ops.bench.framework.load import Client, Operation, UnexpectedResponse
from ops.bench.http_client import SpaceConnection

BATCH = 32  # claims or tasks per request in the batched workloads
PAYLOAD = {"text": "x" * 89}  # the input and result of a task: 100 characters of JSON
LEASE_SECONDS = 60


@dataclass(frozen=True)
class Target:
    """A cluster, with the run and the queue that the workloads use."""

    cluster: LocalCluster
    scope_id: str
    mailbox_id: str

    @classmethod
    def create(cls, cluster: LocalCluster) -> Target:
        def put(path: str) -> str:
            return str(call(cluster.nodes[0].url, "PUT", cluster.space_path + path, {}, key=cluster.api_key).body["id"])

        return cls(cluster, put("/runs/bench"), put("/mailboxes/by-name/bench"))

    def client(self, workload: Workload, nodes: Sequence[Node] = ()) -> Client:
        """Return a client of the workload. Its connections are spread over the nodes, or go to the current leader."""

        @asynccontextmanager
        async def open_client(number: int) -> AsyncIterator[Operation]:
            node = nodes[number % len(nodes)] if nodes else self.cluster.leader()
            async with SpaceConnection(self.cluster.space_path, self.cluster.api_key).open(node.port) as connection:
                yield workload(connection, self)

        return open_client

    def lease(self, holder: str, seconds: int = LEASE_SECONDS) -> dict[str, object]:
        """Return the request fields that take a lease in the run."""
        return {"scopeId": self.scope_id, "holder": holder, "holderSession": holder, "leaseSeconds": seconds}

    @property
    def queue(self) -> dict[str, object]:
        """The request fields that name the queue and the run."""
        return {"scopeId": self.scope_id, "mailboxId": self.mailbox_id}


Workload = Callable[[SpaceConnection, Target], Operation]


def claim(connection: SpaceConnection, target: Target) -> Operation:
    """Acquire a claim and release it: two writes."""
    key = connection.new_key()
    acquire = {"key": key, **target.lease(key)}

    async def operation() -> None:
        held = await connection.request("POST", "/claims", acquire, 201)
        await connection.request("POST", f"/claims/{key}/release", {"token": held["token"]})

    return operation


def claim_batch(connection: SpaceConnection, target: Target) -> Operation:
    """Acquire BATCH claims in one request, and release them in another."""
    lease = target.lease(connection.new_key())
    acquires = [("/claims", {"key": connection.new_key(), **lease}) for _ in range(BATCH)]

    async def post_all(requests: Sequence[tuple[str, object]], expect: int) -> list[Any]:
        operations = [
            {"method": "POST", "path": path, "idempotencyKey": connection.new_key(), "body": body}
            for path, body in requests
        ]
        results = (await connection.request("POST", "/batch", {"operations": operations}))["results"]
        if failed := [result for result in results if result["status"] != expect]:
            raise UnexpectedResponse(f"an operation of a batch failed: {failed[0]}")
        return [result["body"] for result in results]

    async def operation() -> None:
        claims = await post_all(acquires, 201)
        await post_all([(f"/claims/{held['key']}/release", {"token": held["token"]}) for held in claims], 200)

    return operation


def read_run(connection: SpaceConnection, target: Target) -> Operation:
    """Read a run: one small linearizable read."""

    async def operation() -> None:
        await connection.request("GET", f"/scopes/{target.scope_id}")

    return operation


def create_run(connection: SpaceConnection, target: Target) -> Operation:
    """Create a run: one write."""

    async def operation() -> None:
        await connection.request("PUT", f"/runs/{connection.new_key()}", {}, 201)

    return operation


def task(connection: SpaceConnection, target: Target) -> Operation:
    """Submit a task, then admit and complete the oldest one: three writes.

    The queue is never empty at an admission, because every client submits first.
    """
    admit = {**target.queue, **target.lease(connection.new_key())}

    async def operation() -> None:
        submit = {**target.queue, "taskKey": connection.new_key(), "input": PAYLOAD}
        await connection.request("POST", "/tasks", submit, 201)
        admitted = await connection.request("POST", "/tasks/admit", admit)
        complete = {"token": admitted["token"], "result": {"payload": PAYLOAD}}
        await connection.request("POST", f"/messages/{admitted['messageId']}/complete", complete)

    return operation


def task_batch(connection: SpaceConnection, target: Target) -> Operation:
    """Submit, admit and complete BATCH tasks with the bulk operations, each of which may handle only a prefix."""
    admit = {**target.queue, **target.lease(connection.new_key())}

    async def operation() -> None:
        tasks = [{"taskKey": connection.new_key(), "input": PAYLOAD} for _ in range(BATCH)]
        while tasks:
            submitted = await connection.request("POST", "/tasks/submit-many", {**target.queue, "tasks": tasks})
            del tasks[: len(submitted["tasks"])]
        messages: list[dict[str, object]] = []
        while wanted := BATCH - len(messages):
            admitted = await connection.request("POST", "/tasks/admit-many", {**admit, "maxTasks": wanted})
            messages += [
                {"messageId": one["messageId"], "token": one["token"], "result": {"payload": PAYLOAD}}
                for one in admitted["tasks"]
            ]
        while messages:
            completed = (await connection.request("POST", "/messages/complete-many", {"messages": messages}))[
                "messages"
            ]
            if failed := [one for one in completed if "errorCode" in one]:
                raise UnexpectedResponse(f"a completion failed: {failed[0]}")
            del messages[: len(completed)]

    return operation
