"""Requests that get an answer, whatever happens to one node: the next node is asked, within one deadline.

Every mutation carries an idempotency key that all its repeats reuse, so that a repeat is never a second time. A node is
given up after a connection error, a 503, or no answer for a while that grows with every attempt, since one that is
paused still takes connections. When the deadline passes and an attempt may have been applied, the error says that the
outcome is unknown.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import random
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Any
from urllib.parse import quote, urlencode

from runstate._runtime import clock
from runstate._transport.coalescing import Coalescer
from runstate._transport.endpoints import Endpoint, Endpoints
from runstate._transport.http import HttpClient, NoResponse, NotSent, Response
from runstate._transport.idempotency import IdempotencyKeys
from runstate.codes import map_error
from runstate.config import Config
from runstate.errors import RunstateError, TimeoutError, UnavailableError, UnsupportedError, ValidationError
from runstate.version import __version__

logger = logging.getLogger("runstate")

FIRST_ATTEMPT_SECONDS = 2.5
BUSY_CODES = frozenset({"RATE_LIMITED", "SERVICE_RATE_LIMITED", "CONCURRENCY_LIMITED", "BACKLOG_FULL"})

_TRANSIENT_STATUSES = frozenset({502, 503, 504})
_CODES_OF_STATUS = {401: "UNAUTHENTICATED", 403: "FORBIDDEN", 404: "NOT_FOUND", 405: "METHOD_NOT_ALLOWED"}
_CODES_OF_STATUS |= {409: "CONFLICT", 429: "RATE_LIMITED", 500: "INTERNAL"}
_USER_AGENT = f"runstate-cluster-sdk/{__version__}"


@dataclass(frozen=True)
class Reply:
    """status: 200 to 204. body: the JSON object, {} of a 204. sent_at: of the first attempt, by `clock.now`.

    in_doubt: an earlier attempt had no answer, and may arrive yet. Only what the server does anew each time heeds that.
    """

    status: int
    body: dict[str, Any]
    sent_at: float
    in_doubt: bool = False


class Transport:
    """The way from one client to its cluster. For the private loop alone."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._endpoints = Endpoints(config.endpoints)
        self.keys = IdempotencyKeys()
        self._http = HttpClient(config.ca_file)
        self._headers = {"Authorization": f"Bearer {config.api_key}", "User-Agent": _USER_AGENT}
        self._coalescer = Coalescer(self._http, {**self._headers, "Content-Type": "application/json"})

    async def request(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        query: Mapping[str, Any] | None = None,
        idempotency_key: str | None = None,
        hold_seconds: float = 0.0,
        within_seconds: float | None = None,
        attempt_seconds: float = FIRST_ATTEMPT_SECONDS,
    ) -> Reply:
        """One call with all its repeats.

        path: percent-encoded, from `/v1` on. query: those that are None are left out.
        idempotency_key: made here when absent.
        hold_seconds: how long the server may hold the request on purpose (a long poll), beyond all other bounds.
        within_seconds: the deadline of the call, by default the client's `timeout`.
        attempt_seconds: of the first attempt; each further one gets twice the time of the one before.
        Raises the error of the server's answer, or UnavailableError.
        """
        if self._http.closed:
            raise UnavailableError("the client is closed")
        headers, data = dict(self._headers), None
        if body is not None:
            headers["Content-Type"] = "application/json"
            data = encode_json(body)
        if method != "GET":
            headers["Idempotency-Key"] = idempotency_key or self.keys.new()
        target = path + _query(query)
        company = None if method == "GET" or hold_seconds else self._coalescer
        return await _RetryLoop(
            self._endpoints, self._http, self._config, method, target, headers, data, hold_seconds, company
        ).run(self._config.timeout if within_seconds is None else within_seconds, attempt_seconds)

    async def request_with_backoff(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        patience_seconds: float,
        idempotency_key: str | None = None,
        **options: Any,
    ) -> Reply:
        """As `request`, but a cluster that is too busy (`BUSY`) is asked again after the time that it names.

        Raises TimeoutError when it still is after `patience_seconds`.
        """
        time = asyncio.get_running_loop().time
        key = idempotency_key or self.keys.new()
        until, pause = time() + patience_seconds, 0.25
        while True:
            try:
                return await self.request(method, path, body, idempotency_key=key, **options)
            except RunstateError as error:
                wait = error.retry_after if error.retry_after is not None else pause
                if error.code not in BUSY_CODES:
                    raise
                if time() + wait > until:
                    raise TimeoutError(f"still too busy after {patience_seconds:g} s: {error.message}") from error
                await asyncio.sleep(wait * random.uniform(1.0, 1.25))
                pause = min(pause * 2.0, 5.0)

    async def now(self) -> datetime:
        """The cluster's time, by which it judges deadlines; the clock of this machine may be off by hours.

        Answers tell it in whole seconds. It is up to a second late rather than early.
        """
        if self._http.last_date is None:
            await self.request("GET", "/v1/whoami")
        assert self._http.last_date is not None
        date, heard_at = self._http.last_date
        return parsedate_to_datetime(date) + timedelta(seconds=1.0 + clock.now() - heard_at)

    async def feature_level(self, *, refresh: bool = False) -> int:
        """Return the cluster's feature level. Every response reports it, so this rarely costs a request."""
        if refresh or self._http.feature_level is None:
            await self.request("GET", "/v1/whoami")
        assert self._http.feature_level is not None
        return self._http.feature_level

    def reset_time(self) -> None:
        """Have `now` ask anew."""
        self._http.last_date = None

    async def close(self) -> None:
        """Close all connections. Later requests are refused."""
        await self._http.close()

    def drop_in_child(self) -> Any:
        """As `Wire.drop_in_child`."""
        return self._http.drop_in_child()


class _RetryLoop:
    """One request, from node to node."""

    def __init__(
        self,
        endpoints: Endpoints,
        wire: HttpClient,
        config: Config,
        method: str,
        target: str,
        headers: Mapping[str, str],
        data: bytes | None,
        hold_seconds: float,
        company: Coalescer | None,
    ) -> None:
        """company: with which the first attempt may go. Each repeat goes alone, whatever ailed the others."""
        self._endpoints = endpoints
        self._http = wire
        self._config = config
        self._method = method
        self._target = target
        self._headers = headers
        self._data = data
        self._hold_seconds = hold_seconds
        self._coalescer = company
        self._in_doubt = False  # an attempt may have been applied
        self._time = asyncio.get_running_loop().time

    async def run(self, within_seconds: float, attempt_seconds: float) -> Reply:
        deadline = self._time() + within_seconds + self._hold_seconds
        sent_at = clock.now()
        attempts, tried = 0, set[Endpoint]()
        while True:
            endpoint = self._endpoints.pick(tried)
            if endpoint is None:
                await asyncio.sleep(min(self._endpoints.backoff_seconds() + 0.01, max(deadline - self._time(), 0.0)))
                tried.clear()
                endpoint = self._endpoints.pick(tried)
                assert endpoint is not None
            tried.add(endpoint)
            attempt_seconds = min(attempt_seconds * (2.0 if attempts else 1.0), self._config.attempt_seconds)
            patience = attempt_seconds + self._hold_seconds
            answer = await self._attempt(endpoint, max(min(patience, deadline - self._time()), 0.05))
            if isinstance(answer, Response):
                return _reply(answer, sent_at, self._in_doubt)
            attempts += 1
            logger.debug("%s %s at %s: %s", self._method, self._target, endpoint.url, answer)
            retries = self._config.retries
            if self._http.closed or self._time() >= deadline or (retries is not None and attempts > retries):
                raise self._unavailable(endpoint, answer)

    async def _attempt(self, endpoint: Endpoint, within_seconds: float) -> Response | Exception:
        """The answer, or what is wrong with the node."""
        company, self._coalescer = self._coalescer, None
        send = self._http.send if company is None else company.send
        try:
            answer = await send(self._method, endpoint.url, self._target, self._headers, self._data, within_seconds)
        except NotSent as error:
            self._endpoints.record_failure(endpoint)
            return error
        except NoResponse as error:
            self._endpoints.record_failure(endpoint)
            self._in_doubt = True
            return error
        if answer.status in _TRANSIENT_STATUSES:
            self._in_doubt = True  # also a 503 can mean that nobody knows yet
            refusal = _error(answer)
            self._endpoints.record_failure(endpoint, refusal.retry_after)
            return refusal
        self._endpoints.record_success(endpoint, answer.headers.get("X-Raft-Leader"))
        return answer

    def _unavailable(self, endpoint: Endpoint, last: Exception) -> UnavailableError:
        unknown = self._in_doubt and self._method != "GET"
        outcome = "the outcome is not known, it may have been applied" if unknown else "nothing was changed"
        request_id = last.request_id if isinstance(last, RunstateError) else None
        if self._http.closed:
            status, message = 0, f"the client was closed meanwhile ({outcome})"
        else:
            status = last.status if isinstance(last, RunstateError) else 503
            message = f"no node answered in time ({outcome}); the last, {endpoint.url}: {last}"
        error = UnavailableError(message, status=status, request_id=request_id)
        error.outcome_unknown = unknown
        error.__cause__ = last
        return error


def quote_segment(text: str) -> str:
    """A name or key as one segment of a path. Raises ValidationError for what has no UTF-8."""
    try:
        return quote(text, safe="")
    except UnicodeEncodeError:
        raise ValidationError(f"{text!r:.80}: half a surrogate pair is no text") from None


def drop_none(**fields: Any) -> dict[str, Any]:
    """A body of those fields that are not None."""
    return {name: value for name, value in fields.items() if value is not None}


def encode_json(body: Mapping[str, Any]) -> bytes:
    """JSON. Raises ValidationError for what has none."""
    try:
        return json.dumps(body, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()
    except UnicodeEncodeError:
        raise ValidationError("the body: half a surrogate pair is no text") from None
    except (TypeError, ValueError, RecursionError) as error:
        raise ValidationError(f"the body: {error}") from None


def _query(query: Mapping[str, Any] | None) -> str:
    fields = {name: str(value) for name, value in (query or {}).items() if value is not None}
    return "?" + urlencode(fields, quote_via=quote) if fields else ""


def _reply(answer: Response, sent_at: float, in_doubt: bool) -> Reply:
    if answer.status >= 300:
        raise _error(answer)
    body = _json(answer)
    if body is None and answer.status != 204:
        raise UnsupportedError(f"the answer is no JSON object: {answer.body!r:.80}", status=answer.status)
    return Reply(answer.status, body or {}, sent_at, in_doubt)


def _error(answer: Response) -> RunstateError:
    envelope = (_json(answer) or {}).get("error")
    if not isinstance(envelope, dict):
        envelope = {}  # of something between the client and the cluster
    code = envelope.get("code") or _CODES_OF_STATUS.get(answer.status, "UNAVAILABLE")
    message = envelope.get("message") or f"HTTP status {answer.status}"
    return map_error(
        str(code),
        answer.status,
        str(message),
        envelope.get("requestId") or answer.headers.get("X-Request-Id"),
        _seconds(answer.headers.get("Retry-After")),
        details=envelope.get("details"),
    )


def _json(answer: Response) -> dict[str, Any] | None:
    if not isinstance(answer.body, bytes):
        return answer.body
    try:
        body = json.loads(answer.body)
    except ValueError:
        return None
    return body if isinstance(body, dict) else None


def _seconds(text: str | None) -> float | None:
    """Of Retry-After; None of a date, which a clock that is off would misread."""
    try:
        seconds = float(text or "")
    except ValueError:
        return None
    return seconds if math.isfinite(seconds) and seconds >= 0 else None
