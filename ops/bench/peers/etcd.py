"""A temporary three-node etcd cluster with default settings (every write is synced), and its workloads.

A lock follows etcd's own recipe: a transaction creates the key with a lease, and a delete releases it. A session reuses
its lease between locks, while a lease per lock costs one more write. Requests use etcd's HTTP gateway, because runstate
is also measured over HTTP.
"""

import asyncio
import base64
import contextlib
import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Any

from ops.bench.cluster import BUILD
from ops.bench.connection import Connection
from ops.bench.peers.programs import program
from ops.bench.works import Operation, UnexpectedAnswer, json_bytes
from runstate_api.cli.local.directory import free_block

NODES = 3
READY_SECONDS = 30.0
_LEASE_SECONDS = 600

_keys = count()


@dataclass(frozen=True)
class EtcdNode:
    host: str
    port: int
    pid: int

    async def connect(self) -> Connection:
        return await Connection.connect(self.host, self.port)


@contextlib.contextmanager
def etcd_cluster() -> Iterator[list[EtcdNode]]:
    """Start etcd in a new directory below `build/`, and remove both on exit. Raises MissingProgram."""
    etcd, port = program("etcd"), free_block(23_790, 2 * NODES)
    assert port is not None
    peers = ",".join(f"e{number}=http://127.0.0.1:{port + NODES + number}" for number in range(NODES))
    with tempfile.TemporaryDirectory(prefix="etcd-", dir=BUILD) as folder, contextlib.ExitStack() as stack:
        nodes = []
        for number in range(NODES):
            client, peer = (f"http://127.0.0.1:{port + number + offset}" for offset in (0, NODES))
            options = {
                "name": f"e{number}",
                "data-dir": f"{folder}/{number}",
                "listen-client-urls": client,
                "advertise-client-urls": client,
                "listen-peer-urls": peer,
                "initial-advertise-peer-urls": peer,
                "initial-cluster": peers,
                "log-level": "error",
            }
            command = [etcd, *(f"--{name}={value}" for name, value in options.items())]
            process = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT)
            )
            stack.callback(process.kill)
            nodes.append(EtcdNode("127.0.0.1", port + number, process.pid))
        yield nodes


async def etcd_leader(nodes: Sequence[EtcdNode]) -> EtcdNode:
    """Wait for a leader and return it."""
    async with asyncio.timeout(READY_SECONDS):
        while True:
            for node in nodes:
                with contextlib.suppress(OSError, KeyError, UnexpectedAnswer):
                    connection = await node.connect()
                    state = await _call(connection, "maintenance/status")
                    connection.close()
                    if state["leader"] == state["header"]["member_id"]:
                        return node
            await asyncio.sleep(0.1)


async def session_lock(connection: Connection) -> Operation:
    """Create a key on this connection's lease if it is absent, then delete it: two writes."""
    key = _text(f"lock/{next(_keys)}")
    lease = await _granted(connection)
    taking, leaving = _creating(key, lease), json_bytes(key=key)

    async def operation() -> None:
        _succeeded(await _call(connection, "kv/txn", taking))
        await _call(connection, "kv/deleterange", leaving)

    return operation


async def leased_lock(connection: Connection) -> Operation:
    """Grant a lease, create a key on it if it is absent, then revoke the lease: three writes."""
    key = _text(f"lock/{next(_keys)}")

    async def operation() -> None:
        lease = await _granted(connection)
        _succeeded(await _call(connection, "kv/txn", _creating(key, lease)))
        await _call(connection, "lease/revoke", json_bytes(ID=lease))

    return operation


async def linearizable_get(connection: Connection) -> Operation:
    """Read a small value."""
    key = _text("read")
    await _call(connection, "kv/put", json_bytes(key=key, value=_text("x" * 100)))
    reading = json_bytes(key=key)

    async def operation() -> None:
        await _call(connection, "kv/range", reading)

    return operation


async def _granted(connection: Connection) -> str:
    return str((await _call(connection, "lease/grant", json_bytes(TTL=_LEASE_SECONDS)))["ID"])


def _creating(key: str, lease: str) -> bytes:
    put = {"request_put": {"key": key, "value": _text("owner"), "lease": lease}}
    return json_bytes(compare=[{"key": key, "target": "CREATE", "create_revision": "0"}], success=[put])


def _succeeded(answer: dict[str, Any]) -> None:
    if not answer.get("succeeded"):
        raise UnexpectedAnswer(f"the key was there already: {answer}")


async def _call(connection: Connection, what: str, body: bytes = b"{}") -> dict[str, Any]:
    answer = await connection.request("POST", f"/v3/{what}", body)
    if answer.status != 200:
        raise UnexpectedAnswer(f"HTTP {answer.status}: {answer.body[:300]!r}")
    found: dict[str, Any] = json.loads(answer.body)
    return found


def _text(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
