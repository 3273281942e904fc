"""Intercept the requests of all httpx2 and httpx clients, for `Meter.instrument` and for replay checks.

The hook is a client's private choice of a transport, because some libraries, such as LiteLLM, bring their own
transports. A model call that gets no meter is reported.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakSet

from runstate._core.runtime.checking import is_checking, refuse_in_check
from runstate._core.runtime.reporting import report_once
from runstate.durable.attempt import IDLE_METERS
from runstate.durable.state.routines import ROUTINE
from runstate.errors import ConfigError
from runstate.llm import requests
from runstate.llm.adapters import other_libraries
from runstate.llm.adapters.clients import LIBRARIES
from runstate.llm.adapters.exchanges import WEBSOCKETS, AsyncMeteredTransport, MeteredTransport, Metering
from runstate.llm.nesting import is_metered
from runstate.llm.refusals import before_sending
from runstate.llm.servers import ENDPOINTS, Coverage, Server, check_url, further_paths_on
from runstate.runs.patches import patch

_HOOK = "_transport_for_url"
_DEFAULT = Coverage(())
_CLUSTER_PATHS = "/v1/spaces/"  # the SDK's own requests use aiohttp, and some of them end in `/messages`

_instrumented: dict[Coverage, Metering] = {}  # other threads may change it, so iterate over a copy
_handed_out: WeakSet[Any] = WeakSet()


def instrument(metering: Metering, urls: Sequence[str]) -> None:
    """Meter the requests to some servers, as described in `Meter.instrument`."""
    coverage = Coverage(tuple(check_url(url, "instrument") for url in urls))
    accounts = [metering.account]  # with those that it replaces, as when a module is evaluated again
    for covered, other in _instrumented.copy().items():
        if other.account is not metering.account and (shared := coverage.shared_with(covered)):
            if other.account.label != metering.account.label:
                raise _conflict(other, shared)
            accounts.append(other.account)
    if not _install():
        raise ConfigError("instrument: failed to import httpx2 or httpx; install the provider's client, or httpx2")
    own = {covered: other for covered, other in _instrumented.copy().items() if other.account in accounts}
    if any(each.strict for each in own.values()):
        metering = replace(metering, strict=True)
    _instrumented.update(dict.fromkeys((*own, coverage), metering))
    IDLE_METERS.add(metering.account.label)


def uninstrument(metering: Metering) -> None:
    """Undo `instrument` for all meters of one name. A notebook that runs a cell again has lost the earlier object."""
    for covered, other in _instrumented.copy().items():
        if other.account.label == metering.account.label:
            del _instrumented[covered]
    IDLE_METERS.discard(metering.account.label)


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
    other_libraries.observe(_observe_other_library, _observe_socket)
    found = False
    for name in LIBRARIES:
        try:
            http = importlib.import_module(name)
        except ImportError:
            continue
        found = True
        for client_class in (getattr(http, "Client", None), getattr(http, "AsyncClient", None)):
            if client_class is None or not hasattr(client_class, _HOOK):
                raise ConfigError(
                    f"instrument: cannot intercept {name} {http.__version__}, because its clients lack {_HOOK}. "
                    "Install httpx 0.29 or httpx2 2.18, or pass meter.client() to each provider's client."
                )
            patch(client_class, _HOOK, partial(_wrap_choice, http))
    return found


def _wrap_choice(http: Any, choose: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    def choose_with_meter(client: Any, url: Any) -> Any:
        transport = choose(client, url)
        if not (_instrumented or is_checking()):
            return transport
        has_meter = is_metered() or isinstance(transport, (MeteredTransport, AsyncMeteredTransport))
        return transport if has_meter else _Interceptor(http, transport)

    return choose_with_meter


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
        """Return the meter of a request. If it has none although it calls a model, report that."""
        url = request.url
        server = (url.host, url.port or (443 if url.scheme in ("https", "wss") else 80))
        if other_libraries.is_handshake(request.headers):
            _observe_socket(server, url.path)
            return None
        content = self._content(request)
        if server not in ENDPOINTS:
            found = _covering(server, url.path, lambda: bool(content and requests.is_model_call(url.path, content)))
            if found is not None and found.records:
                return found
            if self._may_hide_a_meter():  # that meter records the call in every history
                return None
            if found is not None:
                return found
        if request.method != "POST":
            return None
        cause = "instrument() does not know that server"
        remedy = "Pass it the URLs of all the servers that it should meter"
        _report_if_model_call(_expecting(server), server, url.path, content, cause, remedy)
        return None

    def _content(self, request: Any) -> bytes | None:
        """Return the body of a POST. One that is still a stream is left alone, because it may be an upload."""
        is_read = isinstance(request.stream, self._http.ByteStream)
        return request.read() if request.method == "POST" and is_read else None

    def _may_hide_a_meter(self) -> bool:
        is_plain = type(self._inner) in (self._http.HTTPTransport, self._http.AsyncHTTPTransport)
        return bool(_handed_out) and not is_plain


def _covering(server: Server, path: str, calls_model: Callable[[], bool]) -> Metering | None:
    """Outside its base URL, a gateway may have other services, but also the APIs of further providers."""

    def covers(paths: tuple[str, ...]) -> bool:
        return bool(paths) and (path.startswith(paths) or calls_model())

    found = None
    meters = _instrumented.copy()
    for coverage, metering in meters.items():
        if covers(coverage.paths_on(server)):
            if found is not None and found is not metering:  # a variable has changed since `instrument`
                raise _conflict(found, server[0])
            found = metering
    if found is None and _DEFAULT in meters and covers(further_paths_on(server)):
        routine = ROUTINE.get()
        lacks_calls = routine is not None and routine.execution.store.origin.lacks_further_servers
        return replace(meters[_DEFAULT], records=not lacks_calls)
    return found


def _observe_other_library(server: Server, path: str, library: str, remedy: str) -> None:
    """Report a model call that cannot be intercepted. Only its path is known."""
    if not (_instrumented or is_checking()) or is_metered() or _CLUSTER_PATHS in path:
        return
    cause = f"instrument() cannot meter {library}"
    with before_sending():
        found = None
        if server not in ENDPOINTS:
            found = _covering(server, path, partial(requests.is_model_call, path, None))
        is_provider = found is not None or _is_checked_provider(server)
        if is_provider and requests.is_model_path(path):
            _report(found, server, cause, remedy, is_covered=True)
        elif is_provider and requests.is_paid_post(server[0], path):
            _report(found, server, cause, requests.how_to_charge(path), is_covered=True)
        else:
            _report_if_model_call(found or _expecting(server), server, path, None, cause, remedy)


def _observe_socket(server: Server, path: str) -> None:
    """Report a WebSocket to a provider, or to a model on another server. An endpoint answers it with a refusal."""
    if not (_instrumented or is_checking()) or is_metered() or server in ENDPOINTS:
        return
    with before_sending():
        found = _covering(server, path, partial(requests.is_model_socket, path))
        if found is not None or _is_checked_provider(server):
            _report(found, server, *WEBSOCKETS, is_covered=True)
        elif requests.is_model_socket(path):
            _report(_expecting(server), server, *WEBSOCKETS)


def _is_checked_provider(server: Server) -> bool:
    return is_checking() and bool(_DEFAULT.paths_on(server) or further_paths_on(server))


def _expecting(server: Server) -> Metering | None:
    """Return the meter that expects every model call to be metered, because it is strict or names no server."""
    if server in ENDPOINTS:
        return None
    meters = _instrumented.copy()
    return next((each for each in meters.values() if each.strict), meters.get(_DEFAULT))


def _report_if_model_call(
    metering: Metering | None, server: Server, path: str, content: bytes | None, cause: str, remedy: str
) -> None:
    """Report a POST that has no meter, if it calls a model. `cause` and `remedy` apply to a supported API."""
    if metering is None and not is_checking():
        return
    if requests.is_foreign_call(path, content):
        cause = f"the meter does not understand POST {path}"
        _report(metering, server, cause, f"{requests.how_to_charge(path)}, or use an API that the meter supports")
    elif requests.is_model_call(path, None) or requests.is_model_call(path, content):
        _report(metering, server, cause, remedy)


def _report(metering: Metering | None, server: Server, cause: str, remedy: str, *, is_covered: bool = False) -> None:
    """A server that no meter covers may be free, such as a local one."""
    host, port = server
    refuse_in_check(f"makes a model call to {host} that no meter records")
    if metering is not None:
        name = host if port in (80, 443) else f"{host}:{port}"
        metering.report_missed(name, cause, remedy, is_paid=is_covered or requests.is_paid_host(host))
