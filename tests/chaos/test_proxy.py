"""The TCP proxy: a partition delays data in one direction and blocks new connections, and packet loss drops no data."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from chaos.harness.cluster import Node
from chaos.testbed.background_loop import BackgroundLoop
from chaos.testbed.proxied_cluster import ProxiedCluster
from chaos.testbed.proxy import Link
from runstate_cluster.runtime.interfaces import MemberList
from runstate_cluster.transport.framing import encode_frame
from runstate_cluster.transport.handshake import PROTOCOL, PeerInfo, hello_frame
from runstate_cluster.transport.member_exchange import members_frame

HOST = "127.0.0.1"


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server((HOST, 0)) as listening:
        listening.settimeout(10)
        yield listening


@pytest.fixture
def link(server: socket.socket) -> Iterator[Link]:
    with BackgroundLoop() as background:
        yield Link(background, f"{HOST}:{server.getsockname()[1]}", "seed")


def parse(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


def dial(link: Link) -> socket.socket:
    return socket.create_connection(parse(link.address), timeout=10)


def hears_nothing(end: socket.socket) -> bool:
    end.settimeout(0.2)
    try:
        return not end.recv(100)
    except TimeoutError:
        return True
    finally:
        end.settimeout(10)


def test_one_way_partition_delays_only_that_direction(link: Link, server: socket.socket) -> None:
    with dial(link) as near, server.accept()[0] as far:
        far.settimeout(10)
        near.sendall(b"one")
        assert far.recv(100) == b"one"
        link.upstream.cut()
        near.sendall(b"two")
        assert hears_nothing(far)
        far.sendall(b"back")
        assert near.recv(100) == b"back"
        link.upstream.heal()
        assert far.recv(100) == b"two"


def test_a_stalled_request_arrives_whole_after_its_client_is_disconnected(link: Link, server: socket.socket) -> None:
    request = b"POST /claims HTTP/1.1\r\nIdempotency-Key: k\r\nContent-Length: 2\r\n\r\n{}"
    link.stalls = 1.0
    with dial(link) as near, server.accept()[0] as far:
        near.sendall(request)
        assert (near.recv(100), far.recv(100)) == (b"", b"")
    with server.accept()[0] as late:
        assert late.recv(1000, socket.MSG_WAITALL) == request


def test_partition_closes_new_connections(link: Link, server: socket.socket) -> None:
    link.downstream.cut()
    with dial(link) as near:
        near.sendall(b"hello")
        assert near.recv(100) == b""  # the proxy closed it, like a connect timeout
    link.downstream.heal()
    with dial(link), server.accept()[0] as far:
        assert hears_nothing(far)  # no data from the earlier connection


def test_packet_loss_drops_no_data(link: Link, server: socket.socket) -> None:
    link.upstream.loss, link.upstream.delay_s = 0.3, 0.001
    sent = bytes(range(256)) * 400
    with dial(link) as near, server.accept()[0] as far:
        far.settimeout(30)
        sending = threading.Thread(target=near.sendall, args=(sent,))
        sending.start()
        got = b""
        while len(got) < len(sent):
            got += far.recv(1 << 20)
        sending.join()
    assert got == sent


def test_a_partition_of_two_nodes_cuts_every_path_between_them(tmp_path: Path) -> None:
    with BackgroundLoop() as background, ProxiedCluster(tmp_path, background) as cluster:
        lower, target, greater = cluster.nodes

        def paths(node: Node) -> list[tuple[str, bytes]]:
            hello = hello_frame(PeerInfo(PROTOCOL, "c", node.id, 1, 1, 1, "http://x", None))
            exchange = members_frame("c", node.id, MemberList(1, {node.id: ""}))
            addresses = (cluster.addresses(node)[target.id], cluster.member_address(target))
            return [(address, encode_frame(frame)) for address in addresses for frame in (hello, exchange)]

        with socket.create_server(parse(cluster.addresses(target)[target.id])) as listening, ExitStack() as sockets:
            listening.settimeout(10)

            def send(address: str, frame: bytes) -> socket.socket:
                near = sockets.enter_context(socket.create_connection(parse(address), timeout=10))
                near.sendall(frame)
                return near

            cluster.channel(lower, target).cut()
            for near in [send(*path) for path in paths(lower)]:
                with suppress(ConnectionResetError):
                    assert near.recv(1) == b""
            for address, frame in paths(greater):  # these are the first connections to arrive
                send(address, frame)
                with listening.accept()[0] as far:
                    assert far.recv(len(frame), socket.MSG_WAITALL) == frame


def test_stopping_the_loop_closes_its_connections() -> None:
    kept: list[asyncio.StreamWriter] = []
    handled = threading.Event()

    async def leave(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        kept.append(writer)
        handled.set()

    with BackgroundLoop() as background:
        host, _, port = background.serve(leave).rpartition(":")
        near = socket.create_connection((host, int(port)), timeout=10)
        assert handled.wait(10)
    with near, suppress(ConnectionResetError):
        assert near.recv(1) == b""
    assert kept[0].is_closing()
