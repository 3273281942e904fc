"""Intercept the requests of all httpx2 and httpx clients, for `Meter.instrument` and for replay checks.

This is the only place where the SDK patches a library. The hook is a client's private choice of a transport, because
some libraries, such as LiteLLM, bring their own transports. It is never removed, since a tracer may have wrapped it.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

from runstate._runtime.checking import is_checking, refuse_in_check
from runstate._runtime.reporting import report_once
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.adapters.clients import LIBRARIES
from runstate.llm.adapters.metering import Metering
from runstate.llm.adapters.transports import AsyncMeteredTransport, MeteredTransport
from runstate.llm.nesting import is_metered
from runstate.llm.refusals import before_sending
from runstate.llm.servers import ENDPOINTS, Coverage, check_url

_HOOK = "_transport_for_url"

_instrumented: dict[Coverage, Metering] = {}  # other threads may change it, so iterate over a copy
_handed_out: WeakSet[Any] = WeakSet()


def instrument(metering: Metering, urls: Sequence[str]) -> None:
    """Meter the requests to some servers, as described in `Meter.instrument`."""
    coverage = Coverage(tuple(check_url(url, "instrument") for url in urls))
    for covered, other in _instrumented.copy().items():
        if other is not metering and (shared := coverage.shared_with(covered)):
            raise _conflict(other, shared)
    if not _install():
        raise ConfigError("instrument: failed to import httpx2 or httpx; install the provider's client, or httpx2")
    _instrumented[coverage] = metering


def uninstrument(metering: Metering) -> None:
    """Undo `instrument` for all meters of one name. A notebook that runs a cell again has lost the earlier object."""
    for covered, other in _instrumented.copy().items():
        if other.account.label == metering.account.label:
            del _instrumented[covered]


def _conflict(other: Metering, server: str) -> ConfigError:
    return ConfigError(
        f"instrument: {other.account.label} already instruments {server}, and a server can have only one meter. Pass "
        "each meter its own URLs, or call uninstrument() on a meter of that name first."
    )


def hand_out(transport: Any) -> Any:
    """Note that the program gets a metered transport, which it may hide inside its own. Return the transport."""
    _handed_out.add(transport)
    return transport


def guard_checks() -> None:
    """Let replay checks refuse the model calls that no meter sees."""
    try:
        _install()
    except ConfigError as error:
        report_once(f"a replay check may call a model through a client without a meter. {error}")


def _install() -> bool:
    """Hook the libraries that are installed, and return whether there are any."""
    found = False
    for name in LIBRARIES:
        try:
            http = importlib.import_module(name)
        except ImportError:
            continue
        found = True
        for client_class in (getattr(http, "Client", None), getattr(http, "AsyncClient", None)):
            if not hasattr(client_class, _HOOK):
                raise ConfigError(
                    f"instrument: cannot intercept {name} {http.__version__}, because its clients lack {_HOOK}. "
                    "Install httpx 0.29 or httpx2 2.18, or pass meter.client() to each provider's client."
                )
            _hook(http, client_class)
    return found


@cache
def _hook(http: Any, client_class: Any) -> None:
    choose = getattr(client_class, _HOOK)

    @wraps(choose)
    def choose_with_meter(client: Any, url: Any) -> Any:
        transport = choose(client, url)
        if not (_instrumented or is_checking()):
            return transport
        has_meter = is_metered() or isinstance(transport, (MeteredTransport, AsyncMeteredTransport))
        return transport if has_meter else _Interceptor(http, transport)

    setattr(client_class, _HOOK, choose_with_meter)


class _Interceptor:
    """A transport, sync or async, that passes one request to the client's own, through a meter if it has one."""

    def __init__(self, http: Any, inner: Any) -> None:
        self._http = http
        self._inner = inner

    def handle_request(self, request: Any) -> Any:
        return self._route(request, MeteredTransport).handle_request(request)

    async def handle_async_request(self, request: Any) -> Any:
        return await self._route(request, AsyncMeteredTransport).handle_async_request(request)

    def _route(self, request: Any, metered_class: type) -> Any:
        with before_sending():
            metering = self._find_meter(request)
        if metering is None:
            return self._inner
        return metered_class(self._http, metering, self._inner, is_instrumented=True)

    def _find_meter(self, request: Any) -> Metering | None:
        url = request.url
        server = (url.host, url.port or (443 if url.scheme == "https" else 80))
        if server in ENDPOINTS:
            self._refuse_in_check(request)
            return None
        found = None
        for coverage, metering in _instrumented.copy().items():
            paths = coverage.paths_on(server)
            # Outside its base URL, a gateway may have other services, but also the APIs of further providers.
            if paths and (url.path.startswith(paths) or self._is_model_call(request)):
                if found is not None and found is not metering:  # a variable has changed since `instrument`
                    raise _conflict(found, url.host)
                found = metering
        if found is None and not self._may_hide_a_meter():
            self._refuse_in_check(request)
            self._warn_if_missed(request)
        return found

    def _is_model_call(self, request: Any) -> bool:
        """A body that is still a stream is left alone, because it may be another service's upload."""
        path = request.url.path
        is_read = isinstance(request.stream, self._http.ByteStream)
        return request.method == "POST" and is_read and requests.is_model_call(path, request.read())

    def _may_hide_a_meter(self) -> bool:
        is_plain = type(self._inner) in (self._http.HTTPTransport, self._http.AsyncHTTPTransport)
        return bool(_handed_out) and not is_plain

    def _refuse_in_check(self, request: Any) -> None:
        if is_checking() and self._is_model_call(request):
            refuse_in_check(f"makes a model call to {request.url.host} that no meter records")

    def _warn_if_missed(self, request: Any) -> None:
        """A program that names no server expects all its model calls to be metered."""
        if (metering := _instrumented.get(Coverage(()))) is not None and self._is_model_call(request):
            server = request.url.netloc.decode()
            metering.account.warn_once(
                ("missed", server),
                f"the model calls to {server} are neither limited nor charged, because instrument() does not know that "
                "server. Pass it the URLs of all the servers that it should meter.",
            )
