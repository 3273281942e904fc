"""Outgoing connections that fail or are cancelled. A node frees their memory only by reference counts."""

import asyncio
import gc
import socket
import ssl
import struct
import weakref

import pytest
import uvloop

from chaos.harness.ports import free_addresses
from runstate_cluster.tls.reloader import PeerCertificates
from runstate_cluster.transport.dialling import dial
from runstate_cluster.transport.handshake import PROTOCOL
from runstate_cluster.transport.peers import PeerInfo, PeerTransport
from runstate_cluster.transport.requests import RequestError, request
from tests.cluster.support.certificates import Authority
from tests.cluster.support.loops import run, until

pytestmark = pytest.mark.slow


@pytest.fixture
def without_gc():
    gc.disable()
    yield
    gc.enable()


def certificates(authority, name):
    return PeerCertificates(name, authority.certificate, *authority.sign(name))


class Resetting(asyncio.Protocol):
    """Resets the connection when it receives data."""

    def connection_made(self, transport):
        self.transport = transport
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def data_received(self, data):
        self.transport.abort()


async def iterate(count):
    for _ in range(count):
        await asyncio.sleep(0)


async def cancel_request(address, own, iterations):
    sending = asyncio.create_task(request("n1", address, own.client, [], 30))
    await iterate(iterations)
    sending.cancel()
    await asyncio.gather(sending, return_exceptions=True)


async def cancel_member(address, own, iterations):
    (listen,) = free_addresses(1)
    me = PeerInfo(PROTOCOL, "cluster-a", "n2", 22, 1, 1, "http://n2", None)
    transport = PeerTransport(me, {"n1": address, "n2": listen}, listen=listen, certificates=own)
    await transport.start()
    await iterate(iterations)
    transport.set_members({"n2": listen})
    await transport.close()


@pytest.mark.usefixtures("without_gc")
@pytest.mark.parametrize("cancel", [cancel_request, cancel_member])
@pytest.mark.parametrize("peer", ["silent", "untrusted", "resetting"])
def test_tls_session_is_freed_after_a_cancellation_at_any_step(tmp_path_factory, cancel, peer):
    ours, other = (Authority(tmp_path_factory.mktemp("ca")) for _ in range(2))
    own, sessions = certificates(ours, "n2"), []
    protocol, context = {
        "silent": (asyncio.Protocol, None),
        "untrusted": (asyncio.Protocol, certificates(other, "n1").server),
        "resetting": (Resetting, certificates(ours, "n1").server),
    }[peer]

    class Session(ssl.SSLObject):
        def do_handshake(self):
            sessions.append(weakref.ref(self))
            super().do_handshake()

    own.client.sslobject_class = Session

    async def main():
        async with await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0, ssl=context) as server:
            for iterations in range(1, 20):
                await cancel("{}:{}".format(*server.sockets[0].getsockname()), own, iterations)
                await iterate(5)
            assert sessions
            await until(lambda: not any(session() for session in sessions), seconds=2)

    run(uvloop.new_event_loop, main())


@pytest.mark.parametrize("encrypted", [False, True])
def test_request_fails_at_once_if_the_peer_closes_at_any_step(encrypted):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if encrypted else None

    async def main():
        for iterations in range(1, 8):
            with socket.create_server(("127.0.0.1", 0)) as server:
                sending = asyncio.create_task(request("n1", "{}:{}".format(*server.getsockname()), context, [], 5))
                await iterate(iterations)
                server.accept()[0].close()
            with pytest.raises(RequestError, match="connection closed"):
                await sending

    run(uvloop.new_event_loop, main())


def test_data_that_arrives_while_connecting_is_delivered():
    async def main():
        for iterations in range(1, 5):
            with socket.create_server(("127.0.0.1", 0)) as server:
                reader = asyncio.StreamReader()
                protocol = asyncio.StreamReaderProtocol(reader)
                dialling = asyncio.create_task(dial(protocol, "n1", server.getsockname(), None))
                await iterate(iterations)
                with server.accept()[0] as accepted:
                    accepted.sendall(b"banner")
                    transport = await dialling
                assert await reader.read() == b"banner"
                transport.abort()

    run(uvloop.new_event_loop, main())
