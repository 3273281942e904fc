"""Send requests with retries and failover between nodes, within one deadline.

Every write carries an idempotency key that all its retries reuse, so it is applied at most once. The transport moves to
the next node after a connection error, a 502, 503 or 504, or an attempt timeout. The timeout is needed because a paused
node still accepts connections; it doubles after each slow attempt. If the deadline passes and an attempt may have been
applied, the error has `outcome_unknown` set. A request fails at once when every node has failed in a way that retries
cannot fix, such as an untrusted certificate.

An overloaded node sheds a request that it has queued for longer than `X-Max-Queue-Ms`, without applying it. The
transport waits for `Retry-After` and sends it again. The node stays out of backoff, because it still serves renewals.
If new work times out soon afterwards, it also pauses, because thousands of new connections would add to the overload.
A pause after every timeout would slow each failover.

Nothing is written to a cluster below `FEATURE_LEVEL`. Every successful response reports the level, so only a write that
is a client's first request costs an additional read.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from runstate._core.runtime import clock, native
from runstate._core.transport.encoding import encode_json, require_ids
from runstate._core.transport.endpoints import Endpoint, Endpoints
from runstate._core.transport.http import (
    SHED_CODE,
    AttemptError,
    HttpClient,
    NoResponse,
    NotSent,
    Response,
    is_inconclusive,
    parse_body,
    response_error,
)
from runstate._core.transport.retry_plan import LAST_ATTEMPT_SECONDS, Failure, Limits, RetryPlan
from runstate._core.transport.writes import Coalescer, IdempotencyKeys, WriteLimit, new_work_kind
from runstate.config import Config, forward_proxy
from runstate.errors import (
    ConfigError,
    RunstateError,
    UnavailableError,
    UnsupportedError,
)
from runstate.version import __version__

FEATURE_LEVEL = 9  # the lowest to which this SDK writes
FIRST_ATTEMPT_SECONDS = 2.5
RENEWAL_COPIES_MAX = 3
SLOW_FAILURE_SECONDS = 1.0  # a node that fails sooner is cheap to try again
OVERLOAD_SECONDS = 30.0  # for this long after a request was shed, a timeout means overload rather than a failed node
OUTAGE_SECONDS_MIN = 1.0  # a shorter wait is ordinary latency

_TRANSIENT_STATUSES = frozenset({502, 503, 504})
_REMOVED = "was removed from the cluster"  # in the 503 of a node that is about to exit
_USER_AGENT = f"runstate-cluster-sdk/{__version__}"

Body = Mapping[str, Any] | bytes  # a JSON object, or the result of `encode_json`


logger = logging.getLogger("runstate")


@dataclass(frozen=True)
class Reply:
    """A successful response.

    Attributes:
        status: The HTTP status, 200 to 204.
        body: The JSON object, or `{}` for a 204.
        sent_at: When the first attempt that may have been applied was sent, by `clock.now`.
        in_doubt: An earlier attempt got no response and may still reach the cluster. This matters only for requests
            that the server applies again on every arrival, such as renewals.
    """

    status: int
    body: dict[str, Any]
    sent_at: float
    in_doubt: bool = False


class Transport:
    """One client's access to its cluster. Use it only on the private loop."""

    def __init__(self, config: Config, outages: OutageClock | None = None) -> None:
        self._config = config
        self._outages = outages or OutageClock()
        proxies = dict(config.proxies)
        discover = partial(_choose_proxy, config.proxy, proxies) if config.discover_nodes else None
        self._endpoints = Endpoints(config.endpoints, discover)
        self.keys = IdempotencyKeys()
        self._http = HttpClient(config.ca_file, proxies, patient=config.retries == 0)
        self._headers = {"Authorization": f"Bearer {config.api_key}", "User-Agent": _USER_AGENT}
        self._coalescer = Coalescer(self._http, {**self._headers, "Content-Type": "application/json"})
        self._writes = WriteLimit()
        self._level_read: asyncio.Event | None = None  # while a read of the level is in flight; set when it ends

    async def request(
        self,
        method: str,
        path: str,
        body: Body | None = None,
        *,
        query: Mapping[str, Any] | None = None,
        idempotency_key: str | None = None,
        long_poll_seconds: float = 0.0,
        within_seconds: float | None = None,
        attempt_seconds: float | None = None,
        busy_until: float = math.inf,
        read_only: bool = False,
        through_follower: bool = False,
        may_share: bool = False,
    ) -> Reply:
        """Send a request, retrying on other nodes as needed.

        A write that starts new work first waits for the `WriteLimit`. While the cluster serves earlier writes, that
        wait counts against neither `within_seconds` nor `busy_until`.

        Args:
            method: The HTTP method.
            path: The percent-encoded path, starting with `/v1`.
            body: The JSON body, if any.
            query: The query parameters. Those that are None are omitted.
            idempotency_key: The key of a write. Generated if None.
            long_poll_seconds: How long the server may hold a long poll. Added to both timeouts.
            within_seconds: The timeout for all attempts together. Defaults to the client's `timeout`.
            attempt_seconds: The timeout of the first attempt. Slow attempts double it, up to `Config.attempt_seconds`.
                The default is short, to leave time for another node, unless the client makes no retries.
            busy_until: The loop time after which a shed request is not retried, for a caller with its own deadline.
            read_only: Whether a POST only reads. Like a GET, it then has no key and joins no batch.
            through_follower: Whether the first attempt of a read goes to a follower, which spares the leader.
                Polls for work must not, because several nodes would then race for each job.
            may_share: Whether the first attempt of a long poll may join a batch. It must have `ttlSeconds`, and its
                caller must be able to withdraw it, because the server does not notice that one member has gone.

        Raises:
            ConfigError: The request is a write, and the cluster is below `FEATURE_LEVEL`.
            UnavailableError: No node responded in time, or the client is closed.
            RunstateError: The server sent an error response.
        """
        self._require_open()
        key = None if method == "GET" or read_only else idempotency_key or self.keys.new()
        if method == "GET" or long_poll_seconds:
            require_ids(path)
        attempts = _RetryLoop(self, method, path + _query(query), body, key, long_poll_seconds)
        if may_share:
            attempts.share_poll()
        if within_seconds is None:
            within_seconds = self._config.timeout
        if attempt_seconds is None:
            attempt_seconds = self._config.attempt_seconds if self._config.retries == 0 else FIRST_ATTEMPT_SECONDS
        if key is not None and self._http.feature_level < FEATURE_LEVEL:
            time = asyncio.get_running_loop().time
            deadline = time() + within_seconds
            await self._check_level(deadline, attempt_seconds, busy_until)
            within_seconds = deadline - time()
        kind = new_work_kind(path)
        # A key that is in doubt is resent to learn its outcome, usually to release what it acquired.
        if key is None or kind is None or long_poll_seconds or self.keys.attempt(key) > 1:
            first = self._endpoints.pick_follower() if through_follower else None
            return await attempts.run(within_seconds, attempt_seconds, busy_until, first)
        attempts.is_new_work = True
        return await self._run_limited(kind, attempts, within_seconds, attempt_seconds, busy_until)

    def _require_open(self) -> None:
        if self._http.closed:
            raise UnavailableError("failed to send the request: the client is closed; create a new client")

    async def _check_level(self, deadline: float, attempt_seconds: float, busy_until: float) -> None:
        """Raise ConfigError unless the cluster has reached `FEATURE_LEVEL`. `deadline` is a loop time.

        Concurrent writes share a read that succeeds. Otherwise each sends its own, because their deadlines differ.
        """
        if self._level_read is None:
            ended = self._level_read = asyncio.Event()
            try:
                await self._read_level(deadline, attempt_seconds, busy_until)
            finally:
                self._level_read = None
                ended.set()
            return
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._level_read.wait()
        if self._http.feature_level < FEATURE_LEVEL:
            await self._read_level(deadline, attempt_seconds, busy_until)

    async def _read_level(self, deadline: float, attempt_seconds: float, busy_until: float) -> None:
        left = deadline - asyncio.get_running_loop().time()
        await self.request(
            "GET", "/v1/whoami", within_seconds=left, attempt_seconds=attempt_seconds, busy_until=busy_until
        )
        if self._http.feature_level < FEATURE_LEVEL:
            raise ConfigError(
                f"this SDK needs feature level {FEATURE_LEVEL}, but the cluster is at level {self._http.feature_level} "
                "(nothing was changed). Upgrade every node and remove the node option `max_feature_level`. "
                "The cluster then raises its level by itself."
            )

    async def _run_limited(
        self, kind: str, attempts: _RetryLoop, within_seconds: float, attempt_seconds: float, busy_until: float
    ) -> Reply:
        time = asyncio.get_running_loop().time
        busy_seconds = busy_until - time()
        stalled = await self._writes.acquire(kind)
        try:
            self._require_open()
            left = within_seconds - stalled
            # A hurried attempt would leave its outcome unknown.
            if left < min(FIRST_ATTEMPT_SECONDS, within_seconds / 2):
                raise UnavailableError(
                    "the request was not sent (nothing was changed): it waited behind this client's earlier writes, "
                    f"and no node served any of them for {stalled:.1f} s. "
                    "Check that the cluster is running, reachable and not overloaded.",
                    status=503,
                )
            try:
                reply = await attempts.run(left, attempt_seconds, time() + busy_seconds - stalled)
            except RunstateError as error:
                self._writes.record(served=not isinstance(error, UnavailableError) and error.code != SHED_CODE)
                raise
            self._writes.record(served=True)
            return reply
        finally:
            self._writes.release()

    # ------------------------------------------------------------------ requests that no caller waits for

    async def renew(self, path: str, body: Body, *, within_seconds: float) -> Reply:
        """Send a renewal that no caller waits for. It goes to a follower, which spares the leader the HTTP request.

        It stays open for all of its time, because a retry would start again at the end of a slow node's queue. When
        half of the time has passed, a second copy goes to another node, and at three quarters a third. The first
        outcome counts. Earlier copies would multiply the load of nodes that are merely slow. Each copy is a request of
        its own, so the lease counts from the one that was answered.
        """
        time = asyncio.get_running_loop().time
        deadline = time() + within_seconds
        sent: dict[asyncio.Task[Reply], _RetryLoop] = {}
        endpoint = self._endpoints.pick_follower()
        try:
            while True:
                self._require_open()
                left = deadline - time()
                attempts = _RetryLoop(self, "POST", path, body, self.keys.new())
                attempts.longest_seconds = left
                sent[asyncio.create_task(attempts.run(left, left, math.inf, endpoint))] = attempts
                is_last = len(sent) == RENEWAL_COPIES_MAX or left < 2 * LAST_ATTEMPT_SECONDS
                timeout = None if is_last else left / 2
                done, _ = await asyncio.wait(sent, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if done:
                    reply = done.pop().result()
                    return replace(reply, in_doubt=reply.in_doubt or len(sent) > 1)
                endpoint = self._pick_other([each.endpoint for each in sent.values() if each.endpoint is not None])
        finally:
            for task in sent:
                task.cancel()
            await asyncio.gather(*sent, return_exceptions=True)

    def _pick_other(self, slow: list[Endpoint]) -> Endpoint | None:
        """Record that these nodes keep a renewal waiting, and return another one if there is any."""
        for endpoint in slow:
            self._endpoints.record_timeout(endpoint)
        other = self._endpoints.pick(slow)
        if other is None:
            for endpoint in slow:
                self._http.retire(endpoint.url)  # it may be a load balancer, which has other nodes
        return other

    async def watch(self, path: str, body: Body, *, long_poll_seconds: float, within_seconds: float) -> Reply:
        """Send a read-only long poll that the client can do without. It is not retried if a node has no room for it.

        It goes to a follower, which spares the leader the request and keeps the poll open through an election.
        """
        self._require_open()
        attempts = _RetryLoop(self, "POST", path, body, None, long_poll_seconds)
        attempts.make_optional()
        return await attempts.run(within_seconds, FIRST_ATTEMPT_SECONDS, math.inf, self._endpoints.pick_follower())

    # ------------------------------------------------------------------ the client's state

    async def now(self) -> datetime:
        """Return the cluster's time, as `ClusterClock` estimates it.

        The cluster checks deadlines against its own clock, and the local one may be off by hours.
        """
        estimate = self._http.cluster_clock
        if estimate.offset_seconds is None:
            await self.request("GET", "/v1/whoami")
        assert estimate.offset_seconds is not None
        return datetime.fromtimestamp(clock.now() + estimate.offset_seconds, UTC)

    def explain_removal(self) -> str:
        """See `Endpoints.explain_removal`."""
        return self._endpoints.explain_removal()

    def reset_time(self) -> None:
        """Make the next call of `now` fetch the cluster's time again."""
        self._http.cluster_clock.offset_seconds = None

    async def close(self) -> None:
        """Close all connections. Later requests raise UnavailableError."""
        self._coalescer.wake_all()
        await self._http.close()

    def drop_in_child(self) -> Any:
        """See `HttpClient.drop_in_child`."""
        return self._http.drop_in_child()


class _RetryLoop:
    """Sends the attempts of one request, as its `RetryPlan` decides."""

    def __init__(
        self,
        transport: Transport,
        method: str,
        target: str,
        body: Body | None,
        key: str | None,
        long_poll_seconds: float = 0.0,
    ) -> None:
        self._endpoints = transport._endpoints
        self._http = transport._http
        self._config = transport._config
        self._keys = transport.keys
        self._coalescer = transport._coalescer
        self._outages = transport._outages
        self._method = method
        self._target = target
        self._key = key
        self._long_poll_seconds = long_poll_seconds
        self._headers = dict(transport._headers)
        self._data = body if body is None or isinstance(body, bytes) else encode_json(body)
        if body is not None:
            self._headers["Content-Type"] = "application/json"
        if key is not None:
            self._headers["Idempotency-Key"] = key
        alone = key is None or long_poll_seconds
        self._send = self._send_first = self._http.send if alone else self._coalescer.send
        self._resend = self._http.send if alone else self._coalescer.resend
        self._tried: set[Endpoint] = set()  # since the last pause
        self._permanent: dict[Endpoint, AttemptError] = {}
        self._timeout_response: Response | None = None
        self._in_doubt = False  # an attempt may have been applied
        self._time = asyncio.get_running_loop().time
        self.endpoint: Endpoint | None = None  # of the attempt in flight
        self.is_new_work = False
        self.longest_seconds = self._config.attempt_seconds  # of one attempt
        self._is_optional = False

    def share_poll(self) -> None:
        """See `may_share` of `Transport.request`."""
        self._send = self._coalescer.send_poll

    def make_optional(self) -> None:
        """See `Transport.watch`."""
        self._is_optional = True
        self._send = self._resend = partial(self._http.send, optional=True)

    async def run(
        self, within_seconds: float, attempt_seconds: float, busy_until: float, first: Endpoint | None = None
    ) -> Reply:
        """See `Transport.request`. `first` is the node of the first attempt, if that is not the usual one."""
        plan = RetryPlan(
            self._time(),
            within_seconds=within_seconds,
            first_attempt_seconds=attempt_seconds,
            longest_attempt_seconds=self.longest_seconds,
            long_poll_seconds=self._long_poll_seconds,
            busy_until=busy_until,
            retries=self._config.retries,
        )
        sent_at = clock.now()
        endpoint = first or await self._pick(plan)
        while True:
            self._tried.add(endpoint)
            outcome = await self._attempt(endpoint, plan.begin_attempt(self._time()))
            if isinstance(outcome, Response):
                return _reply(outcome, sent_at, self._in_doubt)
            failure = self._note_failure(endpoint, outcome)
            decision = plan.decide(self._time(), failure, random.random())
            if decision.action == "reply":
                assert self._timeout_response is not None
                return _reply(self._timeout_response, sent_at, self._in_doubt)
            if decision.pause_seconds:
                pause = self._coalescer.sleep_until(self._time() + decision.pause_seconds)
                await (pause if failure.is_shed else self._wait_for_cluster(pause))
            if decision.action == "fail" or self._http.closed:
                raise self._error(endpoint, outcome, failure)
            if failure.is_shed:
                self._send = self._send_first  # individual retries would add to the overload
                if not failure.has_other_node:
                    self._tried.clear()
                if not self._in_doubt:
                    sent_at = clock.now()  # nothing was applied so far, so a lease cannot have started yet
            endpoint = await self._pick(plan)

    async def _pick(self, plan: RetryPlan) -> Endpoint:
        """Return the node of the next attempt. If all have failed, wait until the first leaves its backoff."""
        endpoint = self._endpoints.pick(self._tried)
        if endpoint is None:
            self._endpoints.report_if_not_started()
            seconds = min(self._endpoints.backoff_seconds() + 0.01, max(plan.deadline - self._time(), 0.0))
            await self._wait_for_cluster(asyncio.sleep(seconds))
            self._tried.clear()
            endpoint = self._endpoints.pick(self._tried)
            assert endpoint is not None
        return endpoint

    async def _attempt(self, endpoint: Endpoint, limits: Limits) -> Response | Exception:
        """Return the node's response, or the exception that makes a retry necessary."""
        send, self._send = self._send, self._resend
        number = 1 if self._key is None else self._keys.attempt(self._key)
        headers = {**self._headers, **self._wait_headers(limits)}
        if self._key is not None:
            headers["Idempotency-Attempt"] = str(number)
        began = self._time()
        self.endpoint = endpoint
        try:
            sending = send(self._method, endpoint.url, self._target, headers, self._data, limits.timeout_seconds)
            response = await (sending if limits.poll_seconds else self._wait_for_cluster(sending))
        except asyncio.CancelledError:
            self._note_unanswered()
            raise
        except (NotSent, NoResponse) as error:
            if self._time() - began >= SLOW_FAILURE_SECONDS:
                self._endpoints.record_timeout(endpoint)
            else:
                self._endpoints.record_failure(endpoint)
            endpoint.unreachable = True
            if isinstance(error, NotSent):
                endpoint.refused = error.refused
            else:
                self._note_unanswered()
            return error
        finally:
            self.endpoint = None
        return self._judge(endpoint, response, number)

    def _wait_headers(self, limits: Limits) -> dict[str, str]:
        """Return the headers that limit how long a node holds an attempt."""
        headers = {"X-Max-Queue-Ms": str(limits.queue_ms)}
        # Limited retries could run out in an election.
        if self._is_optional or (self._long_poll_seconds and self._config.retries is None):
            headers["X-Require-Leader"] = "true"
        if limits.poll_seconds < self._long_poll_seconds:  # a retry must have the same body, so a header shortens it
            headers["X-Max-Wait-Ms"] = str(math.ceil(limits.poll_seconds * 1000))
        return headers

    def _judge(self, endpoint: Endpoint, response: Response, number: int) -> Response | Exception:
        """Record what a response shows about its node. Return it, or its error if that makes a retry necessary."""
        if response.status not in _TRANSIENT_STATUSES:
            self._outages.record_served()
        self._endpoints.quiet = True
        endpoint.unreachable = False
        endpoint.leaving = response.status == 503 and _REMOVED in response_error(response).message
        if members := response.headers.get("X-Raft-Members"):
            self._endpoints.record_members(endpoint, members, current=response.status < 300)
        if response.status == 429 and self._is_optional:
            return response  # the node may still have room for the client's other requests
        if response.status == 429 and (rejection := response_error(response)).code == SHED_CODE:
            self._endpoints.shed_at = self._time()
            self._in_doubt |= number > 1  # from an earlier request with this key
            if response.headers.get("Connection", "").lower() == "close":  # the node is at its connection limit
                self._endpoints.record_failure(endpoint)
            else:
                self._endpoints.record_success(endpoint, response.headers.get("X-Raft-Leader"))
            return rejection
        if response.status in _TRANSIENT_STATUSES or is_inconclusive(response, self._in_doubt, number):
            self._note_unanswered()  # even after a 503, the write may still commit
            rejection = response_error(response)
            self._endpoints.record_failure(endpoint, rejection.retry_after)
            return rejection
        self._endpoints.record_success(endpoint, response.headers.get("X-Raft-Leader"))
        return response

    async def _wait_for_cluster[T](self, wait: Awaitable[T]) -> T:
        """Await something whose time counts towards an outage."""
        self._outages.begin_wait()
        try:
            return await wait
        finally:
            self._outages.end_wait()

    def _note_unanswered(self) -> None:
        self._in_doubt = True
        if self._key is not None:
            self._keys.note_unanswered(self._key)

    def _note_failure(self, endpoint: Endpoint, error: Exception) -> Failure:
        logger.debug("%s %s failed at %s: %s", self._method, self._target, endpoint.url, error)
        self._permanent.pop(endpoint, None)
        if isinstance(error, AttemptError) and error.permanent:
            self._permanent[endpoint] = error
        rejection = error if isinstance(error, RunstateError) else None
        if rejection is not None and (stated := rejection.details.get("timeoutResponse")):
            self._timeout_response = Response(stated["status"], {}, stated["body"])
        is_shed = rejection is not None and rejection.code == SHED_CODE
        return Failure(
            is_shed=is_shed,
            retry_after=None if rejection is None else rejection.retry_after,
            has_other_node=is_shed and endpoint.failures > 0 and self._endpoints.pick(self._tried) is not None,
            has_timeout_response=self._timeout_response is not None,
            is_hopeless=self._http.closed or all(node in self._permanent for node in self._endpoints.all),
            adds_to_overload=self.is_new_work and self._time() - self._endpoints.shed_at < OVERLOAD_SECONDS,
        )

    def _error(self, endpoint: Endpoint, last: Exception, failure: Failure) -> Exception:
        """Return the error with which the request ends."""
        if failure.is_shed:
            is_unknown = self._in_doubt and self._key is not None
            return self._unavailable(endpoint, last) if is_unknown or self._http.closed else last
        # A wrong setting is more useful to report than a node that happens to be down.
        return self._unavailable(*(self._permanent.popitem() if self._permanent else (endpoint, last)))

    def _unavailable(self, endpoint: Endpoint, last: Exception) -> UnavailableError:
        unknown = self._in_doubt and self._key is not None
        outcome = "the request may have been applied" if unknown else "nothing was changed"
        request_id = last.request_id if isinstance(last, RunstateError) else None
        if self._http.closed:
            status, message = 0, f"the client was closed during the request ({outcome})"
        else:
            status = last.status if isinstance(last, RunstateError) else 503
            problem = f"no node served the request in time ({outcome}); the last attempt went to {endpoint.url}"
            remedy = "Check that the cluster is running and reachable at that URL (`runstate up` starts a local one)."
            if isinstance(last, AttemptError):
                remedy = last.remedy or remedy
                if last.permanent:
                    problem = f"failed to send the request to {endpoint.url} ({outcome})"
            message = f"{problem}: {last}. {remedy} {self._endpoints.explain_removal()}".rstrip()
        error = UnavailableError(message, status=status, request_id=request_id)
        error.outcome_unknown = unknown
        error.__cause__ = last
        return error


def _choose_proxy(setting: str, proxies: dict[str, forward_proxy.Proxy], url: str) -> bool:
    """Add the proxy of a discovered node to `proxies`. Return False if the variable that names it is invalid."""
    try:
        proxies.update(forward_proxy.choose(setting, [url]))
    except ConfigError as error:
        logger.warning("not using the discovered node at %s: %s", url, error)
        return False
    return True


def _query(query: Mapping[str, Any] | None) -> str:
    fields = {name: str(value) for name, value in (query or {}).items() if value is not None}
    return "?" + urlencode(fields, quote_via=quote) if fields else ""


def _reply(response: Response, sent_at: float, in_doubt: bool) -> Reply:
    if response.status >= 300:
        raise response_error(response)
    body = parse_body(response)
    if body is None and response.status != 204:
        raise UnsupportedError(
            f"the response is not a JSON object: {response.body!r:.80}; check that the endpoint is a runstate node",
            status=response.status,
        )
    return Reply(response.status, body or {}, sent_at, in_doubt)


class OutageClock:
    """Measures for how long the cluster has been unreachable, so that timers can leave that time out.

    A stopwatch runs while any request waits for the cluster, and is reset whenever one is served. Its reading counts as
    an outage once it exceeds `OUTAGE_SECONDS_MIN`. Only the private loop reports to it, and any thread can read it.

    A long poll counts only between its attempts and after its own time is up, because a hanging connection looks like a
    poll that waits.
    """

    def __init__(self) -> None:
        self._waiting = 0
        # The seconds of past outages, the stopwatch's reading, and since when it has run on. They are replaced
        # together, so that a request needs no lock.
        self._state: tuple[float, float, float | None] = (0.0, 0.0, None)
        self._lock = native.Lock()
        self._highest_seconds = 0.0

    def begin_wait(self) -> None:
        """Note that a request starts to wait for a response, or for a node's backoff to end."""
        self._waiting += 1
        if self._waiting == 1:
            past, unserved, _ = self._state
            self._state = (past, unserved, clock.monotonic())

    def end_wait(self) -> None:
        """Note that such a wait has ended, in whatever way."""
        self._waiting -= 1
        if self._waiting == 0:
            self._state = (*self._read(), None)

    def record_served(self) -> None:
        """Note that the cluster has served a request, if only with a refusal."""
        self._state = (self._total(), 0.0, clock.monotonic() if self._waiting else None)

    def seconds(self) -> float:
        """Return the length of all outages so far, including one in progress. It never decreases."""
        with self._lock:
            # The private loop may stop the stopwatch just while this thread reads it.
            self._highest_seconds = max(self._highest_seconds, self._total())
            return self._highest_seconds

    def _read(self) -> tuple[float, float]:
        past, unserved, since = self._state
        return past, unserved if since is None else unserved + clock.monotonic() - since

    def _total(self) -> float:
        past, unserved = self._read()
        return past + unserved if unserved > OUTAGE_SECONDS_MIN else past
