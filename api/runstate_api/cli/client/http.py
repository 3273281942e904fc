"""JSON-over-HTTP clients for the commands, built on `http.client` without redirects.

Commands must work while nodes are down, so calls fail over to the next endpoint, and errors name the endpoint and the
cause. Writes carry an idempotency key, so a retry on another node is applied only once.

`request` opens one connection per request. `RetryingClient` reuses one connection for a long series of calls.
"""

import http.client
import json
import re
import ssl
import time
import uuid
from collections.abc import Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import unquote, urlencode, urlsplit

import msgspec

from runstate_api.cli.client.connections import FAILURES, connection_to, describe_failure, is_permanent
from runstate_api.cli.client.proxy import ProxyChoice, direct
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.core.errors import CommandError
from runstate_cluster.tls.contexts import peer_certificate

# A node with no leader holds a request for up to 8 s, so the timeout must be longer than that.
TIMEOUT_SECONDS = 12.0

# Some reverse proxies decode a path, merge its slashes and resolve its dot segments. It can then name another record.
_MOVABLE = re.compile(r"%2F|//|/\.\.?(?:/|$)")


class UnreachableError(Exception):
    """An endpoint did not respond. The message is a short reason, which is also `problem` in `status --json`."""


class ClusterUnavailableError(CommandError):
    """Every endpoint was unreachable or unavailable."""


class ApiResponseError(CommandError):
    """The cluster returned an error response. `code` is the API error code."""

    def __init__(self, response: NodeResponse) -> None:
        super().__init__(response.error)
        error = response.body.get("error")
        self.code = str(error.get("code")) if isinstance(error, dict) else ""


class NodeResponse(msgspec.Struct, frozen=True):
    """A node's response.

    Attributes:
        body: The decoded JSON object.
        date: The cluster's time, as an HTTP date.
        certificate_ends_at: When the node's HTTPS certificate expires, in Unix seconds.
        relayed: Whether the response is known to have passed through a reverse proxy.
        feature_level: The cluster's feature level, if a request to a space succeeded. Level 1 has no header.
    """

    endpoint: str
    status: int
    body: dict[str, Any]
    date: str = ""
    certificate_expires_at: float | None = None
    relayed: bool = False
    feature_level: int = 1

    @property
    def error(self) -> str:
        """The code and message of an error response, formatted for display."""
        error = self.body.get("error")
        if not isinstance(error, dict):
            return f"HTTP {self.status}"
        return f"{error.get('code')}: {error.get('message')}"


def request(
    endpoint: str,
    method: str,
    path: str,
    *,
    body: object = None,
    key: str | None = None,
    idempotency_key: str | None = None,
    timeout_seconds: float = TIMEOUT_SECONDS,
    proxy: ProxyChoice = direct,
) -> NodeResponse:
    """Send one request to one node. Raises Unreachable if no JSON response arrives in time."""
    if _MOVABLE.search(ids := path.partition("?")[0]):
        message = f"invalid ID in {unquote(ids)!r:.200}: an ID has only letters, digits, '_' and '-'"
        return NodeResponse(endpoint, 400, {"error": {"code": "VALIDATION_FAILED", "message": message}})
    connection = connection_to(endpoint, timeout_seconds, proxy)
    headers = {"Accept": "application/json"}
    if key is not None:
        headers["Authorization"] = f"Bearer {key}"
    if idempotency_key is not None:
        headers["Idempotency-Key"] = idempotency_key
    content = None
    if body is not None:
        headers["Content-Type"] = "application/json"
        content = json.dumps(body).encode()
    try:
        connection.request(method, urlsplit(endpoint).path + path, body=content, headers=headers)
        expires_at = peer_certificate(connection.sock).ends_at if isinstance(connection.sock, ssl.SSLSocket) else None
        response = connection.getresponse()
        text = response.read()
    except FAILURES as error:
        raise UnreachableError(describe_failure(error, timeout_seconds)) from None
    finally:
        connection.close()
    # A node sends neither header with JSON. A forward proxy may add them, but it can reach the nodes' own addresses.
    named = bool(response.getheader("Server") or response.getheader("Via")) and proxy(endpoint) is None
    return NodeResponse(
        endpoint,
        response.status,
        _parse_body(response, text),
        date=response.getheader("X-Cluster-Date", ""),
        certificate_expires_at=expires_at,
        relayed=named or bool(urlsplit(endpoint).path),
        feature_level=int(response.getheader("X-Feature-Level", "1")),
    )


def _parse_body(response: http.client.HTTPResponse, text: bytes) -> dict[str, Any]:
    """Return the JSON object of a response. Raises UnreachableError if it is not a node's."""
    status = response.status
    if 300 <= status < 400:
        raise UnreachableError(f"HTTP {status} redirects to {response.getheader('Location')}; use the final URL")
    try:
        parsed = json.loads(text, parse_int=_integer) if text else {}
    except ValueError:
        parsed = None
    if isinstance(parsed, dict):
        return parsed
    if status == 413:
        message = "a proxy rejected the body as too large; raise its limit to 1 MiB"
        return {"error": {"code": "VALIDATION_FAILED", "message": message}}
    if status in (502, 503, 504):
        raise UnreachableError(f"HTTP {status} from a proxy that got no response from a node")
    raise UnreachableError(f"HTTP {status} that is no JSON object; is this a node of runstate?")


def _integer(digits: str) -> int | str:
    """Parse a JSON integer. A payload can have more digits than Python converts; those stay text."""
    try:
        return int(digits)
    except ValueError:
        return digits


def operator_call(connection: Connection, method: str, path: str, body: object = None) -> dict[str, Any]:
    """Call the operator API on the first available node and return the response body.

    Raises CommandError with the cluster's error, or with the failure of each endpoint.
    """
    if connection.operator_key is None:
        raise CommandError(
            "this command requires the operator key: pass --operator-key-file, set RUNSTATE_OPERATOR_KEY, or pass "
            "--data with the directory of a local cluster"
        )
    key, proxy = connection.operator_key, connection.proxy
    return request_with_failover(connection.endpoints, method, path, key=key, body=body, proxy=proxy).body


def new_key(connection: Connection, path: str, body: dict[str, object]) -> dict[str, Any]:
    """Create or rotate an API key and return the response, including the secret. Raises CommandError.

    If the first response is lost, the retry returns the stored response, which omits the secret. The unusable key is
    then rotated immediately, because the key that it replaced may already have expired.
    """
    created = operator_call(connection, "POST", path, body)
    if "key" in created:
        return created
    end = {} if created["expiresAt"] is None else {"expiresAt": created["expiresAt"]}
    lost = f"/admin/v1/spaces/{created['spaceId']}/keys/{created['id']}"
    again = new_key(connection, f"{lost}/rotate", {"overlapSeconds": 0, **end})
    return created | {name: again[name] for name in ("id", "key", "createdAt")}


def request_with_failover(
    endpoints: Sequence[str], method: str, path: str, *, key: str, proxy: ProxyChoice, body: object = None
) -> NodeResponse:
    """Send a request to each endpoint in turn and return the first successful response.

    Raises:
        ApiResponseError: A node returned a 4xx response.
        ClusterUnavailableError: Every endpoint was unreachable or returned a 5xx response.
    """
    idempotency_key = None if method == "GET" else uuid.uuid4().hex
    failures: list[str] = []
    for endpoint in endpoints:
        try:
            reply = request(endpoint, method, path, body=body, key=key, idempotency_key=idempotency_key, proxy=proxy)
        except UnreachableError as error:
            failures.append(f"{endpoint}: {error}")
            continue
        if reply.status < 400:
            return reply
        if reply.status < 500:
            raise ApiResponseError(reply)
        failures.append(f"{endpoint}: {reply.error}")
    raise ClusterUnavailableError(_unavailable_message(endpoints, failures))


def operator_list(connection: Connection, path: str, plural: str) -> list[dict[str, Any]]:
    """Fetch all pages of an operator API list. `plural` is the response field that holds the rows."""
    rows: list[dict[str, Any]] = []
    cursor = None
    while True:
        query = urlencode({"limit": 1000} if cursor is None else {"limit": 1000, "cursor": cursor})
        page = operator_call(connection, "GET", f"{path}?{query}")
        rows += page[plural]
        cursor = page.get("nextCursor")
        if cursor is None:
            return rows


def _unavailable_message(endpoints: Sequence[str], failures: Sequence[str]) -> str:
    tried = "the node is unavailable" if len(endpoints) == 1 else f"all {len(endpoints)} nodes are unavailable"
    return "\n  ".join([tried + ":", *failures])


RETRY_TIMEOUT_SECONDS = 60.0
RETRY_DELAY_SECONDS = 0.5
RETRYABLE_STATUSES = (429, 502, 503, 504)


class RetryingClient:
    """A client that reuses one connection and retries each call across the endpoints. `path` prefixes every call."""

    def __init__(self, connection: Connection, key: str, path: str) -> None:
        self._endpoints = connection.endpoints
        self._proxy = connection.proxy
        self._headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        self._headers["Idempotency-Attempt"] = "1"  # a rejection must not outlast a restart that derives the same key
        self._path = path
        self._endpoint_index = 0
        self._connection: http.client.HTTPConnection | None = None

    def call(self, method: str, path: str, body: object = None, of: object = None) -> dict[str, Any]:
        """Send a request and return the response body, or {} if it is empty.

        Args:
            of: A value from which to derive the idempotency key, so that the call is deduplicated even after a restart
                of this process. By default the key is random.

        Raises:
            ApiResponseError: The cluster returned an error that is not retryable.
            ClusterUnavailableError: The retries failed for a minute, or no retry can succeed with these settings.
        """
        key = uuid.uuid4().hex if of is None else sha256(msgspec.json.encode([method, path, of])).hexdigest()
        data = None if body is None else msgspec.json.encode(body)
        deadline = time.monotonic() + RETRY_TIMEOUT_SECONDS
        permanent: dict[str, str] = {}
        while True:
            endpoint = self._endpoints[self._endpoint_index % len(self._endpoints)]
            permanent.pop(endpoint, None)
            try:
                reply = self._send(endpoint, method, path, data, key)
                failure = reply.error
                if reply.status < 400:
                    return reply.body
                if reply.status not in RETRYABLE_STATUSES:
                    raise ApiResponseError(reply)
            except UnreachableError as error:
                failure = str(error)
            except FAILURES as error:
                failure = describe_failure(error, TIMEOUT_SECONDS)
                if is_permanent(error):
                    permanent[endpoint] = f"{endpoint}: {failure}"
            self.close()
            if permanent.keys() == set(self._endpoints):
                raise ClusterUnavailableError(_unavailable_message(self._endpoints, list(permanent.values())))
            if time.monotonic() > deadline:
                raise ClusterUnavailableError(
                    f"no node was available for {RETRY_TIMEOUT_SECONDS:.0f} s; last error: {failure}"
                )
            self._endpoint_index += 1
            time.sleep(RETRY_DELAY_SECONDS)

    def _send(self, endpoint: str, method: str, path: str, data: bytes | None, key: str) -> NodeResponse:
        if self._connection is None:
            self._connection = connection_to(endpoint, TIMEOUT_SECONDS, self._proxy)
        headers = self._headers | {"Idempotency-Key": key}
        in_batch = method == "PUT" and "%" in path  # a proxy cannot change a name that travels in the body
        if in_batch:
            operation = {"method": method, "path": path, "body": msgspec.Raw(data or b"null"), "idempotencyKey": key}
            method, path, headers = "POST", "/batch", self._headers
            data = msgspec.json.encode({"operations": [operation]})
        self._connection.request(method, urlsplit(endpoint).path + self._path + path, data, headers)
        response = self._connection.getresponse()
        body = _parse_body(response, response.read())
        if in_batch and response.status == 200:
            (result,) = body["results"]
            return NodeResponse(endpoint, result["status"], result["body"])
        return NodeResponse(endpoint, response.status, body)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
