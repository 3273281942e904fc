"""A temporary three-node etcd cluster, and its workloads over gRPC.

The settings are the defaults, which etcd's tuning guide advises for a low-latency network. Every write is synced. The
field numbers are those of etcd's `rpc.proto`.
"""

import asyncio
import secrets
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass

from chaos.harness.ports import PortBlock
from chaos.harness.scratch import scratch_directory
from ops.bench.framework.load import Client, Operation, UnexpectedResponse
from ops.bench.peers.grpc_client import GrpcConnection, decode, encode
from ops.bench.peers.programs import program, program_version

_NODES = 3
_READY_SECONDS = 30.0
_LEASE_SECONDS = 3600

Workload = Callable[[GrpcConnection], Awaitable[Operation]]


@dataclass(frozen=True)
class EtcdCluster:
    ports: Sequence[int]
    pids: Sequence[int]
    version: str

    def client(self, workload: Workload, ports: Sequence[int] = ()) -> Client:
        """Return a client of the workload. Its connections are spread over the ports, or go to the current leader."""

        @asynccontextmanager
        async def open_client(number: int) -> AsyncIterator[Operation]:
            port = ports[number % len(ports)] if ports else await self.leader_port()
            async with GrpcConnection().open(port) as connection:
                yield await workload(connection)

        return open_client

    async def leader_port(self) -> int:
        """Wait for a leader and return its client port."""
        async with asyncio.timeout(_READY_SECONDS):
            while True:
                for port in self.ports:
                    with suppress(OSError, UnexpectedResponse):
                        if await _is_leader(port):
                            return port
                await asyncio.sleep(0.1)


async def _is_leader(port: int) -> bool:
    async with GrpcConnection().open(port) as connection:
        status = await connection.call("/etcdserverpb.Maintenance/Status", b"")
    header, leader_id = status[1], status.get(4)
    assert isinstance(header, bytes)
    return decode(header)[2] == leader_id


@contextmanager
def etcd_cluster() -> Iterator[EtcdCluster]:
    """Start etcd and wait for a leader. Remove the nodes and their data on exit. Raises MissingProgram."""
    with PortBlock() as block, scratch_directory("etcd") as directory, ExitStack() as stack:
        ports = block.ports[:_NODES]
        peer_urls = {port: f"http://127.0.0.1:{port + _NODES}" for port in ports}
        pids = []
        for port in ports:
            options = {
                "name": f"e{port}",
                "data-dir": directory / str(port),
                "listen-client-urls": f"http://127.0.0.1:{port}",
                "advertise-client-urls": f"http://127.0.0.1:{port}",
                "listen-peer-urls": peer_urls[port],
                "initial-advertise-peer-urls": peer_urls[port],
                "initial-cluster": ",".join(f"e{other}={url}" for other, url in peer_urls.items()),
                "logger": "zap",
                "log-level": "error",
            }
            command = [program("etcd"), *(f"--{name}={value}" for name, value in options.items())]
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
            pids.append(process.pid)
        cluster = EtcdCluster(ports, pids, program_version("etcd"))
        asyncio.run(cluster.leader_port())
        yield cluster


async def lock(connection: GrpcConnection) -> Operation:
    """Create a key if it is absent, then delete it: two writes.

    As in etcd's own mutex, the key belongs to a session lease that is granted once and reused.
    """
    key = f"lock/{secrets.token_hex(6)}".encode()
    lease_id = (await connection.call("/etcdserverpb.Lease/LeaseGrant", encode({1: _LEASE_SECONDS})))[2]
    is_absent = encode({2: 1, 3: key, 5: 0})  # the key's create revision equals 0
    put = encode({2: encode({1: key, 2: b"owner", 3: lease_id})})
    acquire, release = encode({1: is_absent, 2: put}), encode({1: key})

    async def operation() -> None:
        if not (await connection.call("/etcdserverpb.KV/Txn", acquire)).get(2):  # succeeded
            raise UnexpectedResponse(f"{key!r} was already locked")
        if not (await connection.call("/etcdserverpb.KV/DeleteRange", release)).get(2):  # deleted
            raise UnexpectedResponse(f"{key!r} was not locked")

    return operation


async def read(connection: GrpcConnection) -> Operation:
    """Read a small value: one linearizable read."""
    await connection.call("/etcdserverpb.KV/Put", encode({1: b"value", 2: b"x" * 100}))
    request = encode({1: b"value"})

    async def operation() -> None:
        if not (await connection.call("/etcdserverpb.KV/Range", request)).get(4):  # count
            raise UnexpectedResponse("the value is missing")

    return operation
