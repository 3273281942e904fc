"""The peer listener while its certificates are being replaced."""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from chaos.harness.ports import free_addresses
from runstate_cluster.tls.contexts import peer_certificate
from runstate_cluster.transport import listener
from runstate_cluster.transport.address_policy import TransportError
from runstate_cluster.transport.listener import PeerListener, listen_for_peers, renew_certificates
from tests.cluster.support.certificates import Authority
from tests.cluster.support.loops import LOOPS, AsyncioLoop, LoopFactory, run, until
from tests.cluster.tls.test_reloader import Files

both_loops = pytest.mark.parametrize("loop", LOOPS)


class _Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: Any = transport

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


class Dialled:
    """A connection to the listener, and the expiry time of the certificate that it presented."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.ends_at = peer_certificate(writer.get_extra_info("ssl_object")).ends_at

    @classmethod
    async def dial(cls, address: str, context: ssl.SSLContext) -> Dialled:
        host, port = address.rsplit(":", 1)
        return cls(*await asyncio.open_connection(host, int(port), ssl=context, server_hostname="n1"))

    async def echo(self) -> bytes:
        self._writer.write(b"hello")
        return await self._reader.readexactly(5)

    def close(self) -> None:
        self._writer.transport.abort()


def listening(loop: LoopFactory, tmp_path: Path, work: Callable[[Files, PeerListener, str], Any]) -> None:
    files = Files(tmp_path, Authority(tmp_path / "authority"))

    async def running() -> None:
        (address,) = free_addresses(1)
        listener = await listen_for_peers(_Echo, address, files.read(), allow_plaintext=False)
        try:
            await work(files, listener, address)
        finally:
            listener.close()

    run(loop, running())


@both_loops
def test_new_connections_get_the_renewed_certificate(loop: LoopFactory, tmp_path: Path) -> None:
    async def work(files: Files, listener: PeerListener, address: str) -> None:
        used = files.read()
        for days in (10, 20, 30):
            before = await Dialled.dial(address, used.client)
            files.put(*files.authority.sign("n1", days))
            assert used.reload()
            await listener.renew(used.server)
            after = await Dialled.dial(address, used.client)
            assert before.ends_at < after.ends_at == used.ends_at
            assert await before.echo() == await after.echo() == b"hello"
            before.close()
            after.close()

    listening(loop, tmp_path, work)


def test_renewal_drops_no_connection(tmp_path: Path) -> None:
    """Runs on uvloop, as nodes do. When asyncio's server closes, it drops connections that it just accepted."""

    async def work(files: Files, listener: PeerListener, address: str) -> None:
        used = files.read()
        answered = 0
        done = asyncio.Event()

        async def dial_on() -> None:
            nonlocal answered
            while not done.is_set():
                dialled = await Dialled.dial(address, used.client)
                assert await dialled.echo() == b"hello"
                dialled.close()
                answered += 1

        dialling = asyncio.create_task(dial_on())
        for _ in range(10):
            seen = answered
            await listener.renew(used.server)
            await until(lambda seen=seen: answered > seen or dialling.done())  # type: ignore[misc]
        done.set()
        await dialling

    listening(uvloop.new_event_loop, tmp_path, work)


@both_loops
def test_unfinished_tls_handshake_times_out(loop: LoopFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each holds a file descriptor for a minute, and a thousand of them exhaust the node's limit."""
    monkeypatch.setattr(listener, "HANDSHAKE_SECONDS", 0.05)

    async def work(files: Files, listener: PeerListener, address: str) -> None:
        host, port = address.rsplit(":", 1)
        for renewed in (False, True):
            if renewed:
                await listener.renew(files.read().server)
            for said in (b"", b"\x16\x03\x01\x02\x00"):
                reader, writer = await asyncio.open_connection(host, int(port))
                writer.write(said)
                async with asyncio.timeout(10):
                    with suppress(ConnectionError):
                        assert await reader.read() == b""
                writer.transport.abort()

    listening(loop, tmp_path, work)


@both_loops
def test_renewal_does_not_reopen_a_closed_listener(loop: LoopFactory, tmp_path: Path) -> None:
    async def work(files: Files, listener: PeerListener, address: str) -> None:
        used = files.read()
        await listener.renew(used.server)
        listener.close()
        await listener.renew(used.server)  # a reload that was in progress
        with pytest.raises(ConnectionRefusedError):
            await Dialled.dial(address, used.client)

    listening(loop, tmp_path, work)


@both_loops
def test_replaced_certificates_are_reloaded_automatically(
    loop: LoopFactory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "POLL_INTERVAL_S", 0.01)

    async def work(files: Files, listener: PeerListener, address: str) -> None:
        used = files.read()
        ended = used.ends_at
        renewing = asyncio.create_task(renew_certificates(used, listener))
        files.put(*files.authority.sign("n1", days=40))
        await until(lambda: used.ends_at > ended)
        dialled = await Dialled.dial(address, used.client)
        while dialled.ends_at == ended:  # the socket is replaced one step later
            dialled.close()
            dialled = await Dialled.dial(address, used.client)
        dialled.close()
        assert not renewing.done()
        renewing.cancel()

    listening(loop, tmp_path, work)


def test_reports_a_port_in_use() -> None:
    async def work() -> None:
        (address,) = free_addresses(1)
        listener = await listen_for_peers(_Echo, address, None, allow_plaintext=False)
        with pytest.raises(TransportError, match=f"failed to listen for peers on {address}"):
            await listen_for_peers(_Echo, address, None, allow_plaintext=False)
        listener.close()

    run(AsyncioLoop, work())
