"""Build metered HTTP clients and transports, with the defaults that the providers' clients would otherwise set."""

from __future__ import annotations

import importlib
import os
import socket
import sys
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from runstate.config.forward_proxy import is_exempt
from runstate.errors import ConfigError
from runstate.llm.adapters.bodies import derive
from runstate.llm.adapters.exchanges import AsyncMeteredTransport, MeteredTransport, Metering

LIBRARIES = ("httpx2", "httpx")
_CONNECTION_OPTIONS = ("verify", "cert", "http1", "http2", "limits", "proxy")
# Keep-alive probes stop a NAT gateway from dropping the connection of a long, silent call.
_KEEP_ALIVE = [(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)] + [
    (socket.IPPROTO_TCP, getattr(socket, name), value)
    for name, value in (("TCP_KEEPIDLE", 60), ("TCP_KEEPINTVL", 60), ("TCP_KEEPCNT", 5))
    if hasattr(socket, name)
]


def make_client(metering: Metering, options: Mapping[str, Any], *, sync: bool) -> Any:
    """Return a client that meters all its routes. `options` are the arguments of the library's client class."""
    rest = dict(options)
    inner = rest.pop("transport", None)
    http = library_of(inner, sync=sync)
    connection = {name: rest.pop(name) for name in _CONNECTION_OPTIONS if name in rest}
    if inner is None:
        inner = _connect(http, {**connection, "trust_env": rest.get("trust_env", True)}, sync=sync)
    elif connection:
        raise ConfigError(f"{next(iter(connection))}: has no effect with transport=; pass it to that transport")
    mounts = rest.pop("mounts", None) or {}
    return (http.Client if sync else http.AsyncClient)(
        **{"timeout": http.Timeout(600, connect=5), "follow_redirects": True, **rest},
        transport=make_transport(metering, inner, sync=sync),
        mounts={pattern: each and make_transport(metering, each, sync=sync) for pattern, each in mounts.items()},
    )


def make_transport(metering: Metering, inner: Any, *, sync: bool) -> Any:
    """Return a transport that meters the requests to `inner`, or to a default transport if that is None."""
    http = library_of(inner, sync=sync)
    metered = derive(MeteredTransport if sync else AsyncMeteredTransport, _base(http, sync=sync))
    return metered(http, metering, _connect(http, {}, sync=sync) if inner is None else inner)


def _base(http: Any, *, sync: bool) -> Any:
    return http.BaseTransport if sync else http.AsyncBaseTransport


def library_of(transport: Any, *, sync: bool) -> Any:
    """Return the library of a transport, or the first one that is installed if `transport` is None."""
    for name in LIBRARIES:
        if transport is None:
            with suppress(ImportError):
                return importlib.import_module(name)
        elif (http := sys.modules.get(name)) and isinstance(transport, _base(http, sync=sync)):
            return http
    if transport is None:
        raise ConfigError("Meter: failed to import httpx2 or httpx; install the provider's client, or httpx2")
    example = "HTTPTransport" if sync else "AsyncHTTPTransport"
    raise ConfigError(f"transport: must be a transport such as httpx2.{example}(), not {transport!r:.80}")


def _connect(http: Any, options: Mapping[str, Any], *, sync: bool) -> Any:
    """Return a network transport. A client with its own transport ignores the proxy variables, so apply them here."""
    kind = http.HTTPTransport if sync else http.AsyncHTTPTransport
    limits = http.Limits(max_connections=1000, max_keepalive_connections=100)
    options = {"limits": limits, "socket_options": _KEEP_ALIVE, "proxy": None, "trust_env": True, **options}
    proxies = urllib.request.getproxies() if options["trust_env"] and options["proxy"] is None else {}
    try:
        direct = kind(**options)
    except OSError as error:
        if not (os.environ.get("SSL_CERT_FILE") and options.keys().isdisjoint(("verify", "cert"))):
            raise
        raise ConfigError(f"SSL_CERT_FILE: failed to load it: {error}. Name a file of PEM certificates") from None
    proxied: dict[str, Any] = {}
    for scheme in ("http", "https"):
        if url := proxies.get(name := scheme if proxies.get(scheme) else "all"):
            try:
                proxied[scheme] = kind(**{**options, "proxy": url if "://" in url else f"http://{url}"})
            except (ImportError, ValueError, http.InvalidURL):  # their messages may quote a password
                raise ConfigError(
                    f"{name.upper()}_PROXY: the meter cannot use this proxy. Set HTTP_PROXY and HTTPS_PROXY to URLs "
                    "such as http://proxy:3128, unset it, or for socks5:// install the Python package socksio"
                ) from None
    return derive(_ProxyRouter, _base(http, sync=sync))(direct, proxied, proxies) if proxied else direct


class _ProxyRouter:
    """A transport, sync or async, that uses the proxy for a request's scheme unless NO_PROXY lists its host."""

    def __init__(self, direct: Any, proxied: Mapping[str, Any], proxies: dict[str, str]) -> None:
        self._direct = direct
        self._proxied = proxied
        self._proxies = proxies

    def _route(self, url: Any) -> Any:
        if is_exempt(str(url), self._proxies.get("no", "")):
            return self._direct
        return self._proxied.get(url.scheme, self._direct)

    def handle_request(self, request: Any) -> Any:
        return self._route(request.url).handle_request(request)

    async def handle_async_request(self, request: Any) -> Any:
        return await self._route(request.url).handle_async_request(request)

    def close(self) -> None:
        for transport in (self._direct, *self._proxied.values()):
            transport.close()

    async def aclose(self) -> None:
        for transport in (self._direct, *self._proxied.values()):
            await transport.aclose()
