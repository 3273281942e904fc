"""Show an observer the POST requests of aiohttp and `http.client`, which the meter cannot charge, before they are sent.

urllib, urllib3, requests and botocore all send through `http.client`. The hooks are never removed, since a tracer may
have wrapped them.
"""

from __future__ import annotations

import http.client
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any
from urllib.parse import unquote, urlsplit

import aiohttp

from runstate.llm.servers import Server, server_of

Observer = Callable[[Server, str, str, str], None]  # takes the server, the path, the library and the remedy

_AIOHTTP = ("aiohttp", "Pass their client meter.async_client(), or send them to meter.endpoint()")
_HTTP_CLIENT = ("requests, urllib or boto3", "Send them to meter.endpoint(), or pass a boto3 client to meter.attach()")

_attached_path: ContextVar[str | None] = ContextVar("runstate_attached_path", default=None)


def expect_attached_request(url: str) -> None:
    """Hide the caller's next request to this URL from the observer, because a meter's hooks in boto3 have seen it."""
    _attached_path.set(urlsplit(url).path)


@cache
def observe(observer: Observer) -> None:
    """Install the hooks. An error that `observer` raises stops the request."""
    _hook_http_client(observer)
    _hook_aiohttp(observer)


def _hook_http_client(observer: Observer) -> None:
    put = http.client.HTTPConnection.putrequest

    @wraps(put)
    def put_observed(connection: Any, method: str, url: str, *args: Any, **kwargs: Any) -> None:
        if method == "POST":
            server, path = _target(connection, url)
            is_attached = _attached_path.get() == path
            _attached_path.set(None)
            if not is_attached:
                observer(server, unquote(path), *_HTTP_CLIENT)
        put(connection, method, url, *args, **kwargs)

    http.client.HTTPConnection.putrequest = put_observed  # type: ignore[method-assign, assignment]


def _target(connection: Any, url: str) -> tuple[Server, str]:
    """Return the server and the path of a request. With a proxy, they are in the URL or in the connection's tunnel."""
    if url.startswith("http://"):
        return server_of(url), urlsplit(url).path
    host = connection._tunnel_host or connection.host
    return (host.lower(), connection._tunnel_port or connection.port), url.partition("?")[0]


def _hook_aiohttp(observer: Observer) -> None:
    create = aiohttp.ClientRequest.__init__

    @wraps(create)
    def create_observed(request: Any, method: str, url: Any, *args: Any, **kwargs: Any) -> None:
        if method.upper() == "POST":
            observer((url.host or "", url.port), url.path, *_AIOHTTP)
        create(request, method, url, *args, **kwargs)

    aiohttp.ClientRequest.__init__ = create_observed  # type: ignore[method-assign, assignment]
