"""A forward proxy on loopback, for tests of the SDK and the commands. It connects only to loopback addresses."""

import base64
import os
import select
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

import pytest

PASSWORD = "s3cret"
AUTHORIZATION = "Basic " + base64.b64encode(f"ann:{PASSWORD}".encode()).decode()
SILENT = 0


class ForwardProxy(ThreadingHTTPServer):
    """Relays requests and opens tunnels for the user `ann`.

    Like tinyproxy, it closes the connection after a relayed response without announcing it.

    Attributes:
        url: Its URL with valid credentials.
        seen: The method, target and headers of each request.
        statuses: For a target's port, the status of the proxy's own error page, or `SILENT`. A request, unlike a
            tunnel, still reaches the target, as when a proxy loses the response.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://ann:{PASSWORD}@127.0.0.1:{self.server_port}"
        self.seen: list[tuple[str, str, dict[str, str]]] = []
        self.statuses: dict[int | None, int] = {}


class _Handler(BaseHTTPRequestHandler):
    server: ForwardProxy

    def relay(self) -> None:
        self.server.seen.append((self.command, self.path, dict(self.headers)))
        tunnel = self.command == "CONNECT"
        target = urlsplit(f"//{self.path}" if tunnel else self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status = self.server.statuses.get(target.port)
        with suppress(OSError):
            if self.headers["Proxy-Authorization"] != AUTHORIZATION:
                return self.send_error(407)
            if status == SILENT:
                self.rfile.read()
                return None
            if tunnel and status:
                return self.send_error(status)
            try:
                node = socket.create_connection(("127.0.0.1", target.port or 0))
            except OSError:
                return self.send_error(status or 503)
            with node:
                if tunnel:
                    self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                else:
                    del self.headers["Proxy-Authorization"], self.headers["Connection"]
                    path = self.path.removeprefix(f"http://{target.netloc}")
                    lines = [f"{self.command} {path} HTTP/1.1", *map(": ".join, self.headers.items())]
                    node.sendall("\r\n".join([*lines, "Connection: close", "", ""]).encode() + body)
                if status:
                    node.recv(1)
                    return self.send_error(status)
                if tunnel:
                    return _splice(self.connection, node)
                with node.makefile("rb") as response:
                    self.wfile.write(response.read().replace(b"Connection: close\r\n", b"", 1))
        return None

    do_CONNECT = do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = relay  # noqa: N815 - names of http.server

    def log_message(self, format: str, *args: Any) -> None: ...


def _splice(outer: socket.socket, inner: socket.socket) -> None:
    while True:
        for source in select.select([outer, inner], [], [])[0]:
            if not (data := source.recv(1 << 16)):  # larger than a TLS record, so none stays buffered
                return
            (inner if source is outer else outer).sendall(data)


@contextmanager
def _serving(server: ThreadingTCPServer) -> Iterator[None]:
    server.daemon_threads = True
    server.socket.listen(128)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server:
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def forward_proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[ForwardProxy]:
    """Run a proxy, with the machine's own proxy variables removed."""
    clear_proxy_variables(monkeypatch)
    with _serving(proxy := ForwardProxy()):
        yield proxy


def clear_proxy_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@contextmanager
def tls_front(url: str, certificate: str, key: str) -> Iterator[str]:
    """Terminate TLS in front of the local server at `url`, and yield the `https` URL."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with (
                suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as outer,
                socket.create_connection(("127.0.0.1", urlsplit(url).port or 0)) as inner,
            ):
                _splice(outer, inner)

    with _serving(front := ThreadingTCPServer(("127.0.0.1", 0), Handler)):
        yield f"https://127.0.0.1:{front.server_address[1]}"


@contextmanager
def closed_port() -> Iterator[int]:
    """Yield a port that refuses connections and stays reserved."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]
