"""Bootstrap creates one cluster, resumes after an interruption and never overwrites a WAL."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest
import uvloop

from chaos.harness.ports import free_addresses
from runstate_cluster.bootstrap import genesis as bootstrap_module
from runstate_cluster.bootstrap.force_new_cluster import recover_cluster
from runstate_cluster.bootstrap.genesis import BootstrapError, await_genesis
from runstate_cluster.bootstrap.protocol import (
    BootstrapResponder,
    deliver_genesis,
    query_status,
)
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.storage.data_directory import DataDirectory, open_data_directory, read_genesis
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.framing import encode_frame
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo, hello_frame
from runstate_cluster.transport.member_exchange import members_frame
from runstate_cluster.transport.peers import PeerTransport
from runstate_cluster.transport.requests import RequestError, RequestRefused, request
from runstate_cluster.wal.log import WalError
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, genesis_entry
from tests.cluster.support.certificates import Authority
from tests.cluster.support.loops import LOOPS, AsyncioLoop, LoopFactory, run, until
from tests.cluster.transport.test_peers import Raw

pytestmark = pytest.mark.slow

both_loops = pytest.mark.parametrize("loop", LOOPS)
bootstrap = partial(bootstrap_module.bootstrap, quiet_seconds=0)


@pytest.fixture
def fast_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap_module, "_DISCOVERY_SECONDS", 0.05)


class Nodes:
    """A cluster's data directories, and the nodes that wait for bootstrap on their ports."""

    def __init__(self, folder: Path, count: int = 3) -> None:
        self.folder = folder
        self.peers = {f"n{number}": address for number, address in enumerate(free_addresses(count), 1)}
        self.directories: dict[str, DataDirectory] = {}
        self.waiting: dict[str, asyncio.Task[None]] = {}

    def config(self, name: str) -> NodeConfig:
        return NodeConfig(id=name, listen="127.0.0.1:1", peers=self.peers, data=self.folder / name)

    def directory(self, name: str) -> DataDirectory:
        if name not in self.directories:
            self.directories[name] = open_data_directory(self.folder / name, name)
        return self.directories[name]

    def wait(self, *names: str, **options: Any) -> None:
        for name in names or self.peers:
            self.waiting[name] = asyncio.create_task(await_genesis(self.config(name), self.directory(name), **options))

    async def begun(self, *names: str) -> None:
        for name in names or self.peers:
            await self.waiting.pop(name)

    async def stop(self) -> None:
        for task in self.waiting.values():
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        self.waiting.clear()
        for directory in self.directories.values():
            directory.close()
        self.directories.clear()

    def lose(self, name: str) -> None:
        """Replace the node's disk by an empty one."""
        directory = self.directories.pop(name)
        directory.close()
        directory.path.rename(directory.path.with_suffix(".lost"))

    def genesis(self, name: str) -> bytes | None:
        journal = self.directory(name).open_wal()
        genesis = journal.genesis
        journal.close()
        return genesis

    def members(self) -> dict[str, int]:
        return {name: self.directory(name).incarnation for name in self.peers}

    def entry(self, cluster_id: str = "cluster-a", **changes: int) -> bytes:
        return genesis_entry(cluster_id, {**self.members(), **changes}, 1000, b"e" * 16)

    @asynccontextmanager
    async def running(self, name: str) -> AsyncIterator[PeerTransport]:
        """Run the node as after genesis, with the transport listening on its peer port."""
        directory = self.directory(name)
        journal = directory.open_wal()
        me = PeerInfo(PROTOCOL, journal.identity.cluster_id, name, directory.incarnation, 1, 1, "http://x", None)
        answers = BootstrapResponder(directory, self.peers.keys(), journal.genesis)
        transport = PeerTransport(me, self.peers, listen=self.peers[name], responder=answers)
        await transport.start()
        try:
            yield transport
        finally:
            await transport.close()
            journal.close()


def nodes(loop_factory: LoopFactory, folder: Path, work: Callable[[Nodes], Any], count: int = 3) -> None:
    async def running() -> None:
        made = Nodes(folder, count)
        try:
            await work(made)
        finally:
            await made.stop()

    run(loop_factory, running())


# ------------------------------------------------------------------ successful bootstrap


@pytest.mark.parametrize("count", [1, 3, 5])
def test_all_nodes_get_the_same_genesis(tmp_path: Path, count: int) -> None:
    async def work(three: Nodes) -> None:
        three.wait()
        cluster_id = await bootstrap(three.peers)
        await three.begun()
        entries = {three.genesis(name) for name in three.peers}
        assert len(entries) == 1
        genesis = read_genesis(entries.pop() or b"")
        assert (genesis.cluster_id, genesis.members, genesis.feature_level) == (
            cluster_id,
            three.members(),
            FEATURE_LEVEL,
        )
        assert {three.directory(name).cluster_id for name in three.peers} == {cluster_id}

    nodes(uvloop.new_event_loop, tmp_path, work, count)


def test_the_cluster_begins_at_the_level_that_every_node_allows(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.wait("n1", "n3")
        held = msgspec.structs.replace(three.config("n2"), max_feature_level=8)
        three.waiting["n2"] = asyncio.create_task(await_genesis(held, three.directory("n2")))
        await bootstrap(three.peers)
        await three.begun()
        assert read_genesis(three.genesis("n1")).feature_level == 8

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_nodes_may_start_after_the_bootstrap(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        making = asyncio.create_task(bootstrap(three.peers))
        for name in three.peers:
            await asyncio.sleep(0.05)
            three.wait(name)
        await making
        await three.begun()

    nodes(uvloop.new_event_loop, tmp_path, work)


@both_loops
def test_peer_port_is_released_after_genesis(loop: LoopFactory, tmp_path: Path) -> None:
    async def work(one: Nodes) -> None:
        one.wait()
        await bootstrap(one.peers)
        await one.begun()
        genesis = one.genesis("n1")
        async with one.running("n1"):
            assert (await query_status("n1", one.peers["n1"], None, 2)).genesis == genesis

    nodes(loop, tmp_path, work, 1)


def test_two_clusters_have_different_ids(tmp_path: Path) -> None:
    made: list[str] = []

    async def work(one: Nodes) -> None:
        one.wait()
        made.append(await bootstrap(one.peers))
        await one.begun()

    for name in ("a", "b"):
        nodes(AsyncioLoop, tmp_path / name, work, 1)
    assert len(set(made)) == 2


# ------------------------------------------------------------------ interrupted and resumed


@pytest.mark.parametrize("reached", [1, 2])
def test_interrupted_bootstrap_resumes_with_the_same_genesis(tmp_path: Path, reached: int) -> None:
    async def work(three: Nodes) -> None:
        names = list(three.peers)
        begun, empty = names[:reached], names[reached:]
        entry = three.entry()
        for name in begun:
            three.directory(name).write_genesis(entry)
        async with three.running("n1"):
            if reached == 2:
                async with three.running("n2"):
                    three.wait(*empty)
                    assert await bootstrap(three.peers) == "cluster-a"
                    await three.begun(*empty)
            else:
                three.wait(*empty)
                assert await bootstrap(three.peers) == "cluster-a"
                await three.begun(*empty)
        assert {three.genesis(name) for name in names} == {entry}

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_bootstrap_is_idempotent(tmp_path: Path) -> None:
    async def work(one: Nodes) -> None:
        one.wait()
        cluster_id = await bootstrap(one.peers)
        await one.begun()
        async with one.running("n1"):
            assert await bootstrap(one.peers) == cluster_id

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


@pytest.mark.usefixtures("fast_discovery")
def test_missed_node_fetches_genesis_from_a_peer(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        entry = three.entry()
        three.directory("n1").write_genesis(entry)
        async with three.running("n1"):
            three.wait("n3")
            await three.begun("n3")
        assert three.genesis("n3") == entry

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_genesis_delivery_is_idempotent(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        entry = three.entry()
        three.directory("n1").write_genesis(entry)
        async with three.running("n1"):
            await deliver_genesis("n1", three.peers["n1"], None, entry, 2)
            with pytest.raises(RequestRefused, match="already has a WAL of cluster cluster-a; nothing was changed"):
                await deliver_genesis("n1", three.peers["n1"], None, three.entry("cluster-b"), 2)

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_concurrent_bootstraps_create_one_cluster(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        ended = asyncio.Event()

        async def live(name: str) -> None:
            await await_genesis(three.config(name), three.directory(name))
            async with three.running(name):
                await ended.wait()

        lives = [asyncio.create_task(live(name)) for name in three.peers]
        results = await asyncio.gather(*(bootstrap(three.peers) for _ in range(3)), return_exceptions=True)
        ended.set()
        await asyncio.gather(*lives)
        made = [result for result in results if isinstance(result, str)]
        assert len(set(made)) == 1
        assert all(isinstance(result, str | BootstrapError) for result in results)
        assert len({three.genesis(name) for name in three.peers}) == 1

    nodes(uvloop.new_event_loop, tmp_path, work)


# ------------------------------------------------------------------ a lost disk


@pytest.mark.usefixtures("fast_discovery")
def test_a_node_that_lost_its_disk_follows_as_a_new_incarnation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """F13: an empty disk votes."""

    async def work(three: Nodes) -> None:
        entry = three.entry()
        for name in three.peers:
            three.directory(name).write_genesis(entry)
        old = three.directory("n3").incarnation
        three.lose("n3")
        assert three.directory("n3").incarnation != old
        async with three.running("n1") as transport:
            three.wait("n3")
            await three.begun("n3")
            assert three.genesis("n3") == entry
            async with three.running("n3"):
                await until(lambda: transport.peer_info("n3"))
                told = transport.peer_info("n3")
                assert told is not None
                assert told.incarnation == three.directory("n3").incarnation

    nodes(uvloop.new_event_loop, tmp_path, work)
    assert "cannot vote until it is admitted with `runstate node admit n3`" in caplog.text


def test_bootstrap_rejects_a_member_that_lost_its_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap_module, "_DISCOVERY_SECONDS", 100.0)

    async def work(three: Nodes) -> None:
        entry = three.entry()
        for name in ("n1", "n2"):
            three.directory(name).write_genesis(entry)
        three.lose("n3")
        async with three.running("n1"), three.running("n2"):
            three.wait("n3")
            with pytest.raises(BootstrapError, match=r"n3 is a member of cluster cluster-a, but its WAL was lost"):
                await bootstrap(three.peers)
        assert not three.directory("n3").has_wal

    nodes(AsyncioLoop, tmp_path, work)


def test_wiped_node_with_outdated_peers_rejoins_instead_of_bootstrapping(tmp_path: Path) -> None:
    async def work(two: Nodes) -> None:
        alone = {"n1": two.peers["n1"]}
        entry = genesis_entry("cluster-a", {"n1": two.directory("n1").incarnation}, 1000, b"e" * 16)
        members = MemberList(9, {"n1": "", "n2": two.peers["n2"]})
        two.directory("n2").join(entry, "cluster-a", members.index)
        two.lose("n1")
        config = NodeConfig(id="n1", listen="127.0.0.1:1", peers=alone, data=two.folder / "n1")
        two.waiting["n1"] = asyncio.create_task(await_genesis(config, two.directory("n1")))
        await bootstrap_module._query("n1", alone["n1"], None, asyncio.get_running_loop().time() + 30)
        with pytest.raises(RequestRefused, match="has no WAL yet"):
            await request("n1", alone["n1"], None, members_frame("cluster-a", "n2", members), 30)
        with pytest.raises(BootstrapError, match="n1 was called by n2, a member of the running cluster cluster-a"):
            await bootstrap(alone)
        async with two.running("n2"):
            await two.begun("n1")
        assert two.directory("n1").cluster_id == "cluster-a"

    nodes(AsyncioLoop, tmp_path, work, 2)


# ------------------------------------------------------------------ rejections


@both_loops
def test_error_names_an_unreachable_node(loop: LoopFactory, tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.wait("n1", "n3")
        with pytest.raises(BootstrapError, match=r"n2 at 127\.0\.0\.1:\d+: connection refused\. Start all nodes first"):
            await bootstrap(three.peers, timeout_seconds=0.3)
        assert not any(three.directory(name).has_wal for name in three.peers)

    nodes(loop, tmp_path, work)


def test_nodes_of_two_clusters_are_refused(tmp_path: Path) -> None:
    """F13: entry 1 is made up, so that two clusters' logs agree."""

    async def work(three: Nodes) -> None:
        three.directory("n1").write_genesis(three.entry("cluster-a"))
        three.directory("n2").write_genesis(three.entry("cluster-b"))
        async with three.running("n1"), three.running("n2"):
            three.wait("n3")
            with pytest.raises(BootstrapError, match=r"different clusters \(n1 to cluster-a, n2 to cluster-b\)"):
                await bootstrap(three.peers)

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_another_set_of_members_is_refused(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.directory("n1").write_genesis(three.entry())
        async with three.running("n1"):
            with pytest.raises(
                BootstrapError, match=r"cluster-a \(on n1\) has members n1, n2, n3, but `peers` lists n1"
            ):
                await bootstrap({"n1": three.peers["n1"]})

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_a_node_with_other_peers_refuses_its_genesis(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.wait()
        two = {name: three.peers[name] for name in ("n1", "n2")}
        with pytest.raises(BootstrapError, match="1, 3, 5 or 7 members for a new cluster, not 2"):
            await bootstrap(two)
        with pytest.raises(BootstrapError, match="lists n1, but n1 was configured with n1, n2, n3"):
            await bootstrap({"n1": three.peers["n1"]})
        assert not three.directory("n1").has_wal

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_detects_swapped_addresses(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.wait()
        swapped = {**three.peers, "n1": three.peers["n2"], "n2": three.peers["n1"]}
        with pytest.raises(BootstrapError, match="n2 is running at that address: check the IDs and addresses"):
            await bootstrap(swapped)

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_reports_a_wal_write_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(one: Nodes) -> None:
        def full(*_: object) -> None:
            raise WalError("the disk is full")

        monkeypatch.setattr(DataDirectory, "write_genesis", full)
        one.wait()
        with pytest.raises(BootstrapError, match=r"failed to deliver the genesis entry to n1 at .*: the disk is full"):
            await bootstrap(one.peers)
        assert not one.waiting["n1"].done()

    nodes(uvloop.new_event_loop, tmp_path, work, 1)


@both_loops
def test_reports_another_service_on_the_peer_port(loop: LoopFactory, tmp_path: Path) -> None:
    async def work(one: Nodes) -> None:
        async def http(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            await writer.drain()
            writer.close()

        host, port = one.peers["n1"].split(":")
        server = await asyncio.start_server(http, host, int(port))
        with pytest.raises(BootstrapError, match="exceeds the limit"):
            await bootstrap(one.peers)
        server.close()
        await server.wait_closed()
        with pytest.raises(RequestError):
            await query_status("n1", one.peers["n1"], None, 0.5)

    nodes(loop, tmp_path, work, 1)


# ------------------------------------------------------------------ a recovered cluster


async def recovered(three: Nodes, name: str) -> str:
    """Force a new cluster from this node's directory, and return the cluster ID."""
    three.directory(name).write_genesis(three.entry())
    three.directories.pop(name).close()
    return (await recover_cluster(three.folder / name, name)).cluster_id


@pytest.mark.usefixtures("fast_discovery")
def test_an_empty_disk_joins_the_recovered_cluster(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(three: Nodes) -> None:
        cluster_id = await recovered(three, "n2")
        three.lose("n1")
        async with three.running("n2"):
            three.wait("n1")
            await three.begun("n1")
        assert three.directory("n1").cluster_id == cluster_id != "cluster-a"
        assert three.genesis("n1") == three.genesis("n2")  # entry 1 is unchanged
        assert "cannot vote until it has caught up with the recovered cluster" in caplog.text

    nodes(uvloop.new_event_loop, tmp_path, work)


@pytest.mark.usefixtures("fast_discovery")
def test_a_disk_that_the_old_genesis_lists_does_not_join(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The disk never received the old genesis, whose member list would make it a voter."""

    async def work(three: Nodes) -> None:
        cluster_id = await recovered(three, "n2")
        async with three.running("n2"):
            three.wait("n1")
            advice = f"{three.folder / 'n1'} predates the recovery of cluster {cluster_id}"
            await until(lambda: advice in caplog.text)
            three.wait("n3")
            with pytest.raises(BootstrapError, match="with an empty data directory and it joins automatically"):
                await bootstrap(three.peers)
        assert not three.directory("n1").has_wal

    nodes(uvloop.new_event_loop, tmp_path, work)


def test_rejects_a_mix_of_the_old_and_the_recovered_cluster(tmp_path: Path) -> None:
    async def work(three: Nodes) -> None:
        three.directory("n1").write_genesis(three.entry())
        cluster_id = await recovered(three, "n2")
        three.wait("n3")
        async with three.running("n1"), three.running("n2"):
            with pytest.raises(BootstrapError, match=f"different clusters \\(n1 to cluster-a, n2 to {cluster_id}\\)"):
                await bootstrap(three.peers)

    nodes(uvloop.new_event_loop, tmp_path, work)


# ------------------------------------------------------------------ requests to a waiting node


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"GET / HTTP/1.1\r\n", "exceeds the limit"),
        (encode_frame(["genesis"]), "not a bootstrap request"),
        (encode_frame(["genesis", "text"]), "not a bootstrap request"),
        (encode_frame({"type": "append_entries"}), "not a bootstrap request"),
        (encode_frame(None), "not a bootstrap request"),
        (
            encode_frame(hello_frame(PeerInfo(1, "c", "n2", 1, 1, 1, "", None))),
            "received a peer handshake before bootstrap",
        ),
    ],
    ids=lambda value: repr(value)[:30],
)
def test_waiting_node_accepts_only_bootstrap_requests(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, data: bytes, reason: str
) -> None:
    async def work(one: Nodes) -> None:
        one.wait()
        raw: list[Raw] = []

        async def dial() -> None:
            while not raw:
                with suppress(OSError):
                    raw.append(await Raw.dial(one.peers["n1"]))

        await dial()
        raw[0].writer.write(data)
        frames = await raw[0].frames_until_closed()
        if reason.startswith("received a peer handshake"):
            assert frames == [["refused", "n1 has no WAL yet and is waiting for bootstrap"]]
            return
        assert await bootstrap(one.peers)
        await one.begun()

    nodes(uvloop.new_event_loop, tmp_path, work, 1)
    assert reason in caplog.text


# ------------------------------------------------------------------ mutual TLS


@both_loops
def test_a_bootstrap_over_mutual_tls(loop: LoopFactory, tmp_path: Path) -> None:
    authority = Authority(tmp_path / "certificates")

    def of(name: str) -> PeerCertificates:
        return PeerCertificates(name, authority.certificate, *authority.sign(name))

    async def work(three: Nodes) -> None:
        for name in three.peers:
            three.wait(name, certificates=of(name))
        client = of("n1").client
        swapped = {**three.peers, "n1": three.peers["n2"], "n2": three.peers["n1"]}
        with pytest.raises(BootstrapError, match="is not valid for n1"):
            await bootstrap(swapped, context=client)
        with pytest.raises(BootstrapError):
            await bootstrap(three.peers, context=of("n9").client, timeout_seconds=0.5)
        assert await bootstrap(three.peers, context=client)
        await three.begun()

    nodes(loop, tmp_path / "nodes", work)
