"""HTTPS: certificate validation, reloading at run time, and the limit on handshakes."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import ssl
from pathlib import Path

import aiohttp
import httpx
import msgspec
import pytest
import uvloop

import runstate
from chaos.harness.waiting import HANG_SECONDS
from runstate_api.app import serve_http
from runstate_api.http.listener import listen
from runstate_api.http.tls import load_certificate
from runstate_cluster.config.node_config import NodeConfig
from runstate_cluster.tls.ca import CLIENTS, Authority
from runstate_cluster.tls.contexts import CertificateError
from tests.api.dispatch.test_operations import eventually
from tests.api.support.cli import run
from tests.api.support.replica import LocalReplica


class Files:
    """A node's HTTPS certificate and the CA that its clients trust."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.authority = Authority(folder / "certs", CLIENTS)
        self.certificate, self.key = folder / "https.pem", folder / "https.key"
        self._made = 0

    def put(self, *hosts: str, days: float = 40) -> None:
        self._made += 1
        for source, target in zip(
            self.authority.sign_host(f"host{self._made}", hosts, days), (self.certificate, self.key), strict=True
        ):
            os.replace(source, target)

    def config(self, port: int = 7070, host: str = "127.0.0.1") -> NodeConfig:
        return NodeConfig(
            id="n1",
            listen=f"127.0.0.1:{port}",
            advertise=f"https://{host}:{port}",
            peers={"n1": "127.0.0.1:1"},
            data=self.folder,
            https_certificate=self.certificate,
            https_key=self.key,
        )


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


def test_rejects_a_certificate_that_clients_would_reject(files: Files) -> None:
    files.put("10.0.0.1", "n1.example.com")
    assert load_certificate(files.config(host="10.0.0.1")) is not None
    assert load_certificate(files.config(host="n1.example.com")) is not None
    with pytest.raises(CertificateError, match=r"that connect to 127\.0\.0\.1 would reject .*IP address mismatch"):
        load_certificate(files.config())
    with pytest.raises(CertificateError, match=r"connect to n2\.example\.com would reject .*Hostname mismatch"):
        load_certificate(files.config(host="n2.example.com"))
    files.put("127.0.0.1", days=-1)
    with pytest.raises(CertificateError, match="certificate has expired"):
        load_certificate(files.config())
    files.key.write_text("no key")
    with pytest.raises(CertificateError, match=r"failed to load certificate .* with key"):
        load_certificate(files.config())
    assert load_certificate(msgspec.structs.replace(files.config(), https_certificate=None)) is None


def ends_at(port: int, context: ssl.SSLContext) -> str:
    with (
        socket.create_connection(("127.0.0.1", port), timeout=HANG_SECONDS) as plain,
        context.wrap_socket(plain, server_hostname="127.0.0.1") as greeted,
    ):
        told = greeted.getpeercert()
        assert told is not None
        return str(told["notAfter"])


def test_serves_https_clients_and_reloads_the_certificate(
    files: Files, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("runstate_api.auth.credentials.POLL_INTERVAL_S", 0.05)
    files.put("127.0.0.1")
    trusted = str(files.authority.certificate)
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]
    url = f"https://127.0.0.1:{port}"

    async def scenario() -> None:
        server = await serve_http(LocalReplica(url), files.config(port), listening=listening)
        try:
            await ask()
        finally:
            await server.stop(1.0)

    async def ask() -> None:
        context = ssl.create_default_context(cafile=trusted)
        connector = aiohttp.TCPConnector(ssl=context)
        async with aiohttp.ClientSession(connector=connector) as kept:
            async with kept.get(f"{url}/readyz") as answer:
                assert answer.headers["X-Raft-Leader"] == url
            async with httpx.AsyncClient(verify=context) as client:
                assert (await client.get(f"{url}/healthz")).status_code == 200
            with pytest.raises(httpx.ConnectError, match="certificate verify failed"):
                async with httpx.AsyncClient() as client:
                    await client.get(f"{url}/healthz")
            status = await asyncio.to_thread(
                run, tmp_path, "status", "--endpoints", url, environ={"RUNSTATE_CA_FILE": trusted}
            )
            assert "n1" in status.out, status
            refused = await asyncio.to_thread(run, tmp_path, "status", "--endpoints", url)
            assert "its certificate is not accepted: unable to get local issuer certificate; RUNSTATE" in refused.out
            async with runstate.AsyncRunstate(
                api_key="rsk_unknown", space_id="spc_1", endpoints=url, ca_file=trusted
            ) as mine:
                with pytest.raises(runstate.AuthError):
                    await mine.scopes.create()

            before = await asyncio.to_thread(ends_at, port, context)
            files.put("127.0.0.1", days=80)
            async with asyncio.timeout(HANG_SECONDS):
                while await asyncio.to_thread(ends_at, port, context) == before:
                    await asyncio.sleep(0.02)
            async with kept.get(f"{url}/healthz") as answer:  # on the existing connection
                assert answer.status == 200
            caplog.clear()
            shutil.copy(files.authority.certificate, files.certificate)  # fits neither the key nor the host
            await eventually(lambda: "failed to reload" in caplog.text)
            assert await asyncio.to_thread(ends_at, port, context) != before

    uvloop.run(scenario())


def test_oldest_pending_handshakes_are_evicted(files: Files) -> None:
    """Pending handshakes do not count as connections, but each holds a file descriptor."""
    files.put("127.0.0.1")
    https = load_certificate(files.config())
    assert https is not None

    async def scenario() -> None:
        ended: list[asyncio.Task[bytes]] = []
        loop = asyncio.get_running_loop()
        bound = socket.create_server(("127.0.0.1", 0))
        port = bound.getsockname()[1]
        served = loop.create_future()

        class Greeted(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                served.set_result(transport)

        listening = await listen(Greeted, bound, https.context, handshakes_max=3)
        writers = []
        for _ in range(8):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            ended.append(asyncio.create_task(reader.read()))
            writers.append(writer)
        async with asyncio.timeout(HANG_SECONDS):  # before the handshake timeout
            assert await asyncio.gather(*ended[:5]) == [b""] * 5
            context = ssl.create_default_context(cafile=str(files.authority.certificate))
            writers.append((await asyncio.open_connection("127.0.0.1", port, ssl=context))[1])
            (await served).close()
        assert sum(one.done() for one in ended) == 6
        listening.close()
        async with asyncio.timeout(HANG_SECONDS):
            await asyncio.gather(*ended, return_exceptions=True)
        for writer in writers:
            writer.close()

    uvloop.run(scenario())


def test_malformed_http_over_tls_gets_exactly_one_response(files: Files) -> None:
    """aiohttp's placeholder response must not follow ours while the TLS connection shuts down."""
    files.put("127.0.0.1")
    listening = socket.create_server(("127.0.0.1", 0))
    port = listening.getsockname()[1]

    async def scenario() -> bytes:
        server = await serve_http(LocalReplica(), files.config(port), listening=listening)
        context = ssl.create_default_context(cafile=files.authority.certificate)
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        try:
            writer.write(b"GARBAGE\r\n\r\n")
            return await reader.read()
        finally:
            writer.close()
            await server.stop(1.0)

    answer = uvloop.run(scenario())
    assert answer.startswith(b"HTTP/1.1 400 ")
    assert answer.endswith(b"}}")
