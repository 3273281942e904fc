"""Send one attempt of a request over pooled keep-alive connections, and interpret its response.

After a failure, what matters is whether the request may have been sent, so there are two exceptions: `NotSent` and
`NoResponse`. Cancelling an attempt closes its connection, which tells the server that the client is gone.

A URL may point to a load balancer, and then any idle connection may lead to a node that has just died. An attempt that
gets no response therefore retires the URL's connection pool: later attempts open new connections, and the old pool is
closed when its last request ends.

Through a forward proxy, an `https` URL is reached by a CONNECT tunnel, and any failure to open it is `NotSent`. For an
`http` URL the proxy relays the request, so an error page of its own says nothing about the outcome and is `NoResponse`.
The exception is a demand for credentials, which comes before the relay.

This uses aiohttp. A bare socket takes less CPU time, but would need its own TLS, proxies and chunked encoding.
"""

from __future__ import annotations

import asyncio
import errno
import json
import math
import os
import socket
import ssl
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from functools import lru_cache
from typing import Any

import aiohttp
from yarl import URL

from runstate._core.runtime import clock
from runstate.codes import map_error
from runstate.config.forward_proxy import Proxy
from runstate.errors import RunstateError

SHED_CODE = "SERVICE_RATE_LIMITED"  # an overloaded node rejected the request without applying it
CONNECT_SECONDS = 1.5
# Opening a tunnel must time out before the attempt does, which would leave the outcome unknown.
TUNNEL_SHARE = 0.9
TUNNEL_SECONDS_MAX = 10.0
# A node closes idle connections after 75 s. Closing them first avoids sending a request on one that is about to close.
# A connection must outlast the 40 s between two renewals of a stretched lease.
IDLE_SECONDS = 45.0
# A connection is dead if the node's host acknowledges neither data nor keepalive probes for this long. The kernel sends
# those acknowledgements, so a node that is only busy is not silent.
SILENCE_SECONDS = 6
PATIENT_SILENCE_SECONDS = 20  # for a client without retries, whose request would fail instead of moving
KEEPALIVE_IDLE_SECONDS = 3  # then one probe follows each second

_TRUST_REMEDY = (
    "Set ca_file= or RUNSTATE_CA_FILE to the cluster's CA certificate, and use a host name that the node's certificate "
    "lists."
)
_PROXY_REMEDY = "Check proxy= or RUNSTATE_PROXY, and that the proxy is running and allows and can reach that URL."
_CREDENTIALS_REMEDY = "Put a valid user name and password in the proxy's URL, as in http://USER:PASSWORD@HOST:PORT."
_SILENCE_ERRNOS = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH)
_CREDENTIALS_STATUSES = (401, 407)  # tinyproxy answers a wrong password with 401

# A node can send these without consulting the log, so they say nothing about an earlier attempt.
_LOCAL_CODES = frozenset({"RATE_LIMITED", "RESOURCE_EXHAUSTED"})
_CODES_OF_STATUS = {401: "UNAUTHENTICATED", 403: "FORBIDDEN", 404: "NOT_FOUND", 405: "METHOD_NOT_ALLOWED"}
_CODES_OF_STATUS |= {409: "CONFLICT", 429: "RATE_LIMITED", 500: "INTERNAL"}
_CODES_OF_STATUS |= dict.fromkeys((400, 413, 414, 431), "VALIDATION_FAILED")

DATE_PRECISION_SECONDS = 1.0
DATE_LAG_SECONDS = 0.5  # a node caches its date, and the nodes' clocks differ slightly


class AttemptError(Exception):
    """An attempt got no response from a node.

    Attributes:
        remedy: What the user should do, if the cause suggests more than a check of the cluster.
        permanent: Whether retries at this URL will fail in the same way until a setting changes.
    """

    def __init__(self, message: str, remedy: str | None = None, *, permanent: bool = False) -> None:
        super().__init__(message)
        self.remedy = remedy
        self.permanent = permanent


class NotSent(AttemptError):
    """The connection could not be established, so nothing was sent."""

    @property
    def refused(self) -> bool:
        """Whether nothing listens at the address."""
        return getattr(self.__cause__, "errno", None) == errno.ECONNREFUSED


class NoResponse(AttemptError):
    """The request may have been sent, but no complete response arrived."""


@dataclass(frozen=True)
class Response:
    """An HTTP response. `headers` is case-insensitive. `body` is raw bytes, or parsed JSON for a batch member."""

    status: int
    headers: Mapping[str, str]
    body: bytes | dict[str, Any] | None


@dataclass(eq=False)
class _Pool:
    """The connections to one URL, and the number of requests in flight on them."""

    session: aiohttp.ClientSession
    proxy: Proxy | None
    requests: int = 0


class HttpClient:
    """The connections of one client, opened on demand. Use it only on the private loop."""

    def __init__(
        self, ca_file: str | None = None, proxies: Mapping[str, Proxy] | None = None, *, patient: bool = False
    ) -> None:
        """`ca_file` is a CA certificate to trust in addition to the system's. `proxies` are by node URL."""
        self._proxies = {} if proxies is None else proxies  # not copied, because discovery adds to it
        self._ca_file = ca_file
        self._silence_seconds = PATIENT_SILENCE_SECONDS if patient else SILENCE_SECONDS
        self._tls: ssl.SSLContext | None = None
        self._current: dict[str, _Pool] = {}  # by URL
        self._optional: dict[str, _Pool] = {}  # the same for optional requests
        self._pools: set[_Pool] = set()  # current and retired
        self._closing: set[asyncio.Task[None]] = set()
        self.closed = False
        self.cluster_clock = ClusterClock()
        self.feature_level = 0  # the highest that a successful response has reported
        self._sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()

    async def send(
        self,
        method: str,
        url: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
        *,
        optional: bool = False,
    ) -> Response:
        """Send one request to the node at `url`. `target` is the percent-encoded path and query.

        An `optional` request shares no connection with other requests, because a full node closes its connection.
        Raises NotSent or NoResponse, with a message suitable for users.
        """
        if self.closed:
            raise NotSent("the client is closed")
        current = self._optional if optional else self._current
        if (pool := current.get(url)) is None:
            pool = current[url] = self._open(url)
        pool.requests += 1
        try:
            return await self._request(pool, method, url + target, headers, data, within_seconds)
        except NoResponse:
            if current.get(url) is pool:
                del current[url]
            raise
        finally:
            pool.requests -= 1
            if not pool.requests and current.get(url) is not pool:
                self._discard(pool)

    def retire(self, url: str) -> None:
        """Use new connections for later requests to `url`. Requests in flight continue."""
        pool = self._current.pop(url, None)
        if pool is not None and not pool.requests:
            self._discard(pool)

    async def _request(
        self,
        pool: _Pool,
        method: str,
        url: str,
        headers: Mapping[str, str],
        data: bytes | None,
        within_seconds: float,
    ) -> Response:
        address = URL(url, encoded=True)
        proxy = pool.proxy
        tunnel = proxy is not None and address.scheme == "https"
        credentials = {"Proxy-Authorization": proxy.authorization} if proxy and proxy.authorization else None
        if credentials and not tunnel:
            headers = {**headers, **credentials}
        timeout = aiohttp.ClientTimeout(
            total=within_seconds,
            connect=min(within_seconds * TUNNEL_SHARE, TUNNEL_SECONDS_MAX) if tunnel else None,
            sock_connect=min(CONNECT_SECONDS, within_seconds),
        )
        watch = _ResendWatch()
        sent_at = clock.now()
        try:
            async with pool.session.request(
                method,
                address,
                headers=headers,
                data=data,
                timeout=timeout,
                allow_redirects=False,
                proxy=proxy.url if proxy else None,
                proxy_headers=credentials if tunnel else None,
                middlewares=(watch,) if method != "POST" else None,
            ) as response:
                if proxy and not tunnel and response.status >= 300 and not _is_api_error(await response.read()):
                    raise _proxy_refusal(proxy, response.status, relayed=True)
                if response.status < 300:
                    self.cluster_clock.record(response.headers.get("X-Cluster-Date"), sent_at)
                    self.feature_level = max(self.feature_level, int(response.headers.get("X-Feature-Level", 1)))
                return Response(response.status, response.headers, await response.read())
        except AttemptError as error:
            failure = error
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            failure = _classify(error, proxy, within_seconds)
        # Raised out here to keep aiohttp's error out of `__context__`: its repr can show the proxy's credentials.
        if watch.sends > 1 and isinstance(failure, NotSent):
            raise NoResponse(f"the connection was lost, then: {failure}", failure.remedy, permanent=failure.permanent)
        raise failure

    def _open(self, url: str) -> _Pool:
        if self._ca_file is not None and self._tls is None:
            tls = ssl.create_default_context()
            tls.load_verify_locations(self._ca_file)
            self._tls = tls
        proxy = self._proxies.get(url)
        # Some proxies, such as tinyproxy, close the connection after each relayed response without announcing it.
        relayed = proxy is not None and URL(url, encoded=True).scheme == "http"
        reuse: dict[str, Any] = {"force_close": True} if relayed else {"keepalive_timeout": IDLE_SECONDS}
        connector = aiohttp.TCPConnector(limit=0, socket_factory=self._socket, ssl=self._tls or True, **reuse)
        session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            skip_auto_headers=("Accept-Encoding", "Accept", "Content-Type"),
        )
        pool = _Pool(session, proxy)
        self._pools.add(pool)
        return pool

    def _discard(self, pool: _Pool) -> None:
        """Close a pool in the background, so that no response or retry waits for a dead peer."""
        if pool in self._pools:
            self._pools.remove(pool)
            task = asyncio.get_running_loop().create_task(pool.session.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    def _socket(self, address: Any) -> socket.socket:
        family, kind, protocol, _, _ = address
        made = socket.socket(family, kind, protocol)
        enable_keepalive(made, self._silence_seconds)
        self._sockets.add(made)
        return made

    async def close(self) -> None:
        """Close all connections and reject further requests."""
        self.closed = True
        self._current.clear()
        self._optional.clear()
        for pool in list(self._pools):
            self._discard(pool)
        await asyncio.gather(*self._closing)

    def drop_in_child(self) -> Any:
        """After a fork, close the child's copies of the sockets, so that they do not keep the parent's connections
        open.

        The caller must keep the returned objects alive and unused: finalizing them would affect the parent's event
        loop.
        """
        for inherited in list(self._sockets):
            if inherited.fileno() >= 0:
                os.close(inherited.detach())
        kept = self._pools, self._closing
        self._current = {}
        self._pools = set()
        self._closing = set()
        self._optional = {}
        return kept


def enable_keepalive(connection: socket.socket, silence_seconds: int) -> None:
    """Make the kernel close a connection whose peer has been silent for this long."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "TCP_KEEPIDLE": KEEPALIVE_IDLE_SECONDS,
        "TCP_KEEPALIVE": KEEPALIVE_IDLE_SECONDS,  # its name on macOS
        "TCP_KEEPINTVL": 1,
        "TCP_KEEPCNT": silence_seconds - KEEPALIVE_IDLE_SECONDS,
        "TCP_USER_TIMEOUT": 1000 * silence_seconds,  # no probes are sent while data is unacknowledged
    }
    for name, value in options.items():
        with suppress(AttributeError, OSError):  # platforms and sandboxes support different options
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class _ResendWatch:
    """Counts the sends of one request.

    aiohttp sends a GET, PUT or DELETE again if the connection breaks. The first send may have been applied, even if the
    second one cannot connect. A second send to a silent host would only delay the move to another node.
    """

    sends = 0

    async def __call__(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        self.sends += 1
        try:
            return await send(request)
        except aiohttp.ClientOSError as error:
            if error.errno not in _SILENCE_ERRNOS or isinstance(error, aiohttp.ClientConnectorError):
                raise
        raise NoResponse("the host has stopped responding")


# ---------------------------------------------------------------------- attempts without a response


def _classify(error: Exception, proxy: Proxy | None, within_seconds: float) -> AttemptError:
    """Convert an error of aiohttp."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        reason = getattr(error.certificate_error, "verify_message", error.certificate_error)
        return NotSent(f"its certificate is not trusted: {str(reason).rstrip('.')}", _TRUST_REMEDY, permanent=True)
    unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError | ssl.SSLError)
    kind = NotSent if unsent else NoResponse
    message = str(error) or type(error).__name__
    if not unsent and isinstance(error, asyncio.TimeoutError | TimeoutError):
        message = f"no response within {within_seconds:.2g} s"
    if proxy is None:
        failure = kind(message)
        failure.__cause__ = error
        return failure
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return _proxy_refusal(proxy, error.status, relayed=False)
    if isinstance(error, aiohttp.ClientProxyConnectionError | aiohttp.ClientConnectorDNSError):
        return NotSent(f"failed to connect to the proxy {proxy.url}: {error.strerror or message}", _PROXY_REMEDY)
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        message = "timed out while connecting"
    return kind(f"{message} (through the proxy {proxy.url})", _PROXY_REMEDY)


def _proxy_refusal(proxy: Proxy, status: int, *, relayed: bool) -> AttemptError:
    """Describe a proxy's own response. `relayed` is whether the proxy had the request and may have passed it on."""
    if status in _CREDENTIALS_STATUSES:
        problem = "rejected the credentials" if proxy.authorization else "requires credentials"
        return NotSent(f"the proxy {proxy.url} {problem} (HTTP {status})", _CREDENTIALS_REMEDY, permanent=True)
    kind = NoResponse if relayed else NotSent
    return kind(f"the proxy {proxy.url} responded with HTTP {status}", _PROXY_REMEDY, permanent=status == 403)


def _is_api_error(body: bytes) -> bool:
    """Return whether a body is an error response of a node."""
    try:
        return isinstance(json.loads(body)["error"]["code"], str)
    except (ValueError, LookupError, TypeError):
        return False


# ---------------------------------------------------------------------- responses of nodes, and error pages of proxies


def parse_body(response: Response) -> dict[str, Any] | None:
    if not isinstance(response.body, bytes):
        return response.body
    try:
        body = json.loads(response.body)
    except ValueError:
        return None
    return body if isinstance(body, dict) else None


def response_error(response: Response) -> RunstateError:
    envelope = _envelope(response)
    code = envelope.get("code") or _CODES_OF_STATUS.get(response.status, "UNAVAILABLE")
    message = envelope.get("message") or _describe_status(response)
    return map_error(
        str(code),
        response.status,
        str(message),
        envelope.get("requestId") or response.headers.get("X-Request-Id"),
        _retry_after(response.headers),
        details=envelope.get("details"),
    )


def is_inconclusive(response: Response, in_doubt: bool, attempt: int) -> bool:
    """Return whether an error response leaves the request's outcome open.

    Some proxies report a lost response with a status of their own, such as 524. After an attempt that may have been
    applied, a page is conclusive only if it rejects the request as invalid, and thus would have rejected that one too.
    """
    if response.status < 300:
        return False
    if envelope := _envelope(response):
        return attempt > 1 and str(envelope.get("code")) in _LOCAL_CODES
    return response.status > 504 or (in_doubt and _CODES_OF_STATUS.get(response.status) != "VALIDATION_FAILED")


def _envelope(response: Response) -> dict[str, Any]:
    """Return the `error` object of a response, which is empty if it came from a proxy or load balancer."""
    envelope = (parse_body(response) or {}).get("error")
    return envelope if isinstance(envelope, dict) else {}


def _describe_status(response: Response) -> str:
    """Describe an error response that is not a node's."""
    text = f"HTTP status {response.status}"
    if response.status < 400:
        return f"{text}: redirected to {response.headers.get('Location')}; set the endpoint to the final URL"
    if response.status == 413:
        return f"{text}: a proxy rejected the body as too large; send less, or raise the proxy's limit to 1 MiB"
    return f"{text} from a proxy or another server, not from a node"


def _retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the most exact wait, in seconds. A date is ignored, because the local clock may be wrong."""
    for name, per_second in (("Retry-After-Ms", 1000), ("Retry-After", 1)):
        with suppress(ValueError):
            if 0 <= (seconds := float(headers.get(name, "")) / per_second) < math.inf:
                return seconds
    return None


# ---------------------------------------------------------------------- the cluster's clock


class ClusterClock:
    """Estimates the cluster's time from the dates of its responses, which have whole seconds. Private loop only.

    One second is added to a date, so that a deadline computed from the estimate is late rather than early. The estimate
    then runs on with the local clock. If each response set it back to a whole second, a job whose deadline is just
    after that second would pause again and again. So it goes back only if the cluster's clock must have done so.

    Attributes:
        offset_seconds: What to add to `clock.now` for the seconds since the epoch, or None before the first date.
    """

    def __init__(self) -> None:
        self.offset_seconds: float | None = None

    def record(self, date: str | None, sent_at: float) -> None:
        """Record the date of a response that has just arrived. `sent_at` is its request's time, by `clock.now`."""
        seconds = (_parse_date(date) or time.time()) + DATE_PRECISION_SECONDS
        # The node may have written the date at any time during the request, and at any point of that second.
        lowest = seconds - clock.now()
        highest = seconds - sent_at + DATE_PRECISION_SECONDS + DATE_LAG_SECONDS
        if self.offset_seconds is None or not lowest <= self.offset_seconds <= highest:
            self.offset_seconds = lowest


@lru_cache(maxsize=4)
def _parse_date(date: str | None) -> float | None:
    try:
        return parsedate_to_datetime(date or "").timestamp()
    except ValueError:
        return None
