"""Show an observer the POST requests and WebSocket handshakes that the meter cannot charge, before they are sent.

urllib, urllib3, requests and botocore all send through `http.client`.
"""

from __future__ import annotations

import http.client
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module, metadata
from typing import Any
from urllib.parse import unquote, urlsplit

import aiohttp

from runstate.llm.servers import Server, server_of
from runstate.runs.patches import patch

Observer = Callable[[Server, str, str, str], None]  # takes the server, the path, the library and the remedy
SocketObserver = Callable[[Server, str], None]  # takes the server and the path

_AIOHTTP = ("aiohttp", "Pass their client meter.async_client(), or send them to meter.endpoint()")
_HTTP_CLIENT = ("requests, urllib or boto3", "Send them to meter.endpoint(), or pass a boto3 client to meter.attach()")

_attached_path: ContextVar[str | None] = ContextVar("runstate_attached_path", default=None)


def expect_attached_request(url: str) -> None:
    """Hide the caller's next request to this URL from the observer, because a meter's hooks in boto3 have seen it."""
    _attached_path.set(urlsplit(url).path)


@cache  # only to save time
def observe(observer: Observer, sockets: SocketObserver) -> None:
    """Install the hooks. An error that an observer raises stops the request."""
    patch(http.client.HTTPConnection, "putrequest", partial(_wrap_http_client, observer))
    patch(aiohttp.ClientRequest, "__init__", partial(_wrap_aiohttp, observer, sockets))
    with suppress(ImportError):
        patch(import_module("websockets.client").ClientProtocol, "connect", partial(_wrap_websockets, sockets))
    with suppress(ImportError, AttributeError):
        metadata.version("websocket-client")  # or `websocket` could be one of the program's own modules
        patch(import_module("websocket").WebSocket, "connect", partial(_wrap_websocket_client, sockets))


def is_handshake(headers: Any) -> bool:
    """Return whether a request opens a WebSocket. `headers` must ignore case."""
    return bool(headers.get("upgrade", "").lower() == "websocket")


def _wrap_http_client(observer: Observer, put: Callable[..., None]) -> Callable[..., None]:
    def put_observed(connection: Any, method: str, url: str, *args: Any, **kwargs: Any) -> None:
        if method == "POST":
            server, path = _target(connection, url)
            is_attached = _attached_path.get() == path
            _attached_path.set(None)
            if not is_attached:
                observer(server, unquote(path), *_HTTP_CLIENT)
        put(connection, method, url, *args, **kwargs)

    return put_observed


def _target(connection: Any, url: str) -> tuple[Server, str]:
    """Return the server and the path of a request. With a proxy, they are in the URL or in the connection's tunnel."""
    if url.startswith("http://"):
        return server_of(url), urlsplit(url).path
    host = connection._tunnel_host or connection.host
    return (host.lower(), connection._tunnel_port or connection.port), url.partition("?")[0]


def _wrap_aiohttp(observer: Observer, sockets: SocketObserver, create: Callable[..., None]) -> Callable[..., None]:
    def create_observed(request: Any, method: str, url: Any, *args: Any, **kwargs: Any) -> None:
        if method.upper() == "POST":
            observer((url.host or "", url.port), url.path, *_AIOHTTP)
        create(request, method, url, *args, **kwargs)
        if is_handshake(request.headers):
            sockets((url.host or "", url.port), url.path)

    return create_observed


def _wrap_websockets(sockets: SocketObserver, connect: Callable[..., Any]) -> Callable[..., Any]:
    """The clients of OpenAI and Google use this library. Its threads, asyncio and trio share one protocol."""

    def connect_observed(protocol: Any) -> Any:
        uri = getattr(protocol, "uri", None) or protocol.wsuri  # before version 15
        sockets((uri.host, uri.port), uri.path or "/")
        return connect(protocol)

    return connect_observed


def _wrap_websocket_client(sockets: SocketObserver, connect: Callable[..., Any]) -> Callable[..., Any]:
    def connect_observed(socket: Any, url: str, **options: Any) -> Any:
        sockets(server_of(url.replace("ws", "http", 1)), urlsplit(url).path or "/")
        return connect(socket, url, **options)

    return connect_observed
