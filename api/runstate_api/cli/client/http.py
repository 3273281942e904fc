"""JSON over HTTP for the commands: plain `http.client`, no proxies, no redirects, one request a connection.

A command must work beside a broken node, so every call names its endpoint and a reason why it gave no answer. What
changes something carries an idempotency key: a repeat through another node is the same operation.

Many calls of one space, one after the other, each until it is answered: through whichever node, over one connection.

What a call changes it changes once, however often it is sent: each carries an idempotency key.
"""

import http.client
import json
import socket
import ssl
import time
import uuid
from collections.abc import Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import urlencode, urlsplit

import msgspec

from runstate_api.cli.client.env_file import CA_FILE
from runstate_api.cli.client.settings import Connection
from runstate_api.cli.client.tls import tls_context
from runstate_api.cli.core.errors import CommandError
from runstate_cluster.tls.contexts import peer_certificate

# A node without a leader holds a request for up to 8 s before it gives up; a command waits a little longer.
TIMEOUT_SECONDS = 12.0

_UNKNOWN_AUTHORITY = (18, 19, 20, 21)  # codes of OpenSSL's verification


class Unreachable(Exception):
    """An endpoint gave no answer. The message is the reason in few words."""


class NobodyAnswered(CommandError):
    """No endpoint gave an answer that says anything of what was asked."""


class RefusedByCluster(CommandError):
    """The cluster does not do what was asked. code: of the table of errors."""

    def __init__(self, answer: "Answer") -> None:
        super().__init__(answer.error)
        error = answer.body.get("error")
        self.code = str(error.get("code")) if isinstance(error, dict) else ""


class Answer(msgspec.Struct, frozen=True):
    """What a node said: the HTTP status and the JSON object of the body. date: by its clock, as HTTP writes it.
    certificate_ends_at: of what it showed over TLS, in Unix seconds."""

    endpoint: str
    status: int
    body: dict[str, Any]
    date: str = ""
    certificate_ends_at: float | None = None

    @property
    def error(self) -> str:
        """Code and message of an error answer, for people."""
        error = self.body.get("error")
        if not isinstance(error, dict):
            return f"HTTP {self.status}"
        return f"{error.get('code')}: {error.get('message')}"


def connection_to(endpoint: str, timeout_seconds: float) -> http.client.HTTPConnection:
    """Not opened yet. timeout_seconds: for each step of it."""
    url = urlsplit(endpoint)
    host, port = url.hostname or "", url.port
    if url.scheme == "https":
        return http.client.HTTPSConnection(host, port, timeout=timeout_seconds, context=tls_context())
    return http.client.HTTPConnection(host, port, timeout=timeout_seconds)


def request(
    endpoint: str,
    method: str,
    path: str,
    *,
    body: object = None,
    key: str | None = None,
    idempotency_key: str | None = None,
    timeout_seconds: float = TIMEOUT_SECONDS,
) -> Answer:
    """One request to one node. Raises Unreachable when there is no JSON answer within the time."""
    connection = connection_to(endpoint, timeout_seconds)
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
        ends_at = peer_certificate(connection.sock).ends_at if isinstance(connection.sock, ssl.SSLSocket) else None
        response = connection.getresponse()
        text = response.read()
    except TimeoutError:
        raise Unreachable(f"no answer within {timeout_seconds:g} s") from None
    except ConnectionRefusedError:
        raise Unreachable("connection refused") from None
    except socket.gaierror as error:
        raise Unreachable(f"no such host: {error.strerror}") from None
    except ssl.SSLCertVerificationError as error:
        hint = f"; {CA_FILE} names a private authority" if error.verify_code in _UNKNOWN_AUTHORITY else ""
        raise Unreachable(f"its certificate is not accepted: {error.verify_message.rstrip('.')}{hint}") from None
    except (OSError, UnicodeError, http.client.HTTPException) as error:
        raise Unreachable(str(error) or type(error).__name__) from None
    finally:
        connection.close()
    try:
        parsed = json.loads(text) if text else {}
    except ValueError:
        parsed = None
    if not isinstance(parsed, dict):
        raise Unreachable(f"HTTP {response.status} that is no JSON object; is this a node of runstate?")
    return Answer(endpoint, response.status, parsed, response.getheader("Date", ""), ends_at)


def operator_call(connection: Connection, method: str, path: str, body: object = None) -> dict[str, Any]:
    """One call of the operator API through the first node that can answer it; the body of a success.

    Raises CommandError with what the cluster said, or with what every endpoint failed with.
    """
    if connection.operator_key is None:
        raise CommandError(
            "this needs the operator key: give --operator-key-file, set RUNSTATE_OPERATOR_KEY, or name the directory "
            "of a local cluster with --data"
        )
    return first_answer(connection.endpoints, method, path, key=connection.operator_key, body=body).body


def new_key(connection: Connection, path: str, body: dict[str, object]) -> dict[str, Any]:
    """The answer to a call of the operator that makes a key. Raises CommandError.

    The first answer may be lost, and the repeat through another node comes without the secret. Then nobody has that
    key, and it is replaced at once: the one before it may have ended already.
    """
    made = operator_call(connection, "POST", path, body)
    if "key" in made:
        return made
    end = {} if made["expiresAt"] is None else {"expiresAt": made["expiresAt"]}
    lost = f"/admin/v1/spaces/{made['spaceId']}/keys/{made['id']}"
    again = new_key(connection, f"{lost}/rotate", {"overlapSeconds": 0, **end})
    return made | {name: again[name] for name in ("id", "key", "createdAt")}


def first_answer(endpoints: Sequence[str], method: str, path: str, *, key: str, body: object = None) -> Answer:
    """The success of one call, through the first node that can answer it.

    Raises RefusedByCluster with what the cluster said, or NobodyAnswered with what every endpoint failed with.
    """
    idempotency_key = None if method == "GET" else uuid.uuid4().hex
    failures: list[str] = []
    for endpoint in endpoints:
        try:
            answer = request(endpoint, method, path, body=body, key=key, idempotency_key=idempotency_key)
        except Unreachable as error:
            failures.append(f"{endpoint}: {error}")
            continue
        if answer.status < 400:
            return answer
        if answer.status < 500:
            raise RefusedByCluster(answer)
        failures.append(f"{endpoint}: {answer.error}")
    raise NobodyAnswered(_nobody(endpoints, failures))


def operator_list(connection: Connection, path: str, plural: str) -> list[dict[str, Any]]:
    """All rows of a list of the operator API, however many pages it has. plural: the field that holds them."""
    rows: list[dict[str, Any]] = []
    cursor = None
    while True:
        query = urlencode({"limit": 1000} if cursor is None else {"limit": 1000, "cursor": cursor})
        page = operator_call(connection, "GET", f"{path}?{query}")
        rows += page[plural]
        cursor = page.get("nextCursor")
        if cursor is None:
            return rows


def _nobody(endpoints: Sequence[str], failures: Sequence[str]) -> str:
    tried = "the node did not answer" if len(endpoints) == 1 else f"none of {len(endpoints)} nodes answered"
    return "\n  ".join([tried + ":", *failures])


UNANSWERED_SECONDS = 60.0
AGAIN_SECONDS = 0.5
BUSY = (429, 502, 503, 504)


class Calls:
    """endpoints: of the nodes. path: that all calls begin with."""

    def __init__(self, endpoints: tuple[str, ...], key: str, path: str) -> None:
        self._endpoints = endpoints
        self._headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        self._path = path
        self._place = 0
        self._connection: http.client.HTTPConnection | None = None

    def call(self, method: str, path: str, body: object = None, of: object = None) -> dict[str, Any]:
        """The answer, {} for one that has nothing in it. of: what the call is made for, so that the same call for the
        same thing is a repeat also after this process has ended; else each call is one of its own.

        Raises RefusedByCluster, and NobodyAnswered after a minute.
        """
        key = uuid.uuid4().hex if of is None else sha256(msgspec.json.encode([method, path, of])).hexdigest()
        data = None if body is None else msgspec.json.encode(body)
        ends_at = time.monotonic() + UNANSWERED_SECONDS
        while True:
            try:
                answer = self._ask(method, path, data, key)
                failure = answer.error
                if answer.status < 400:
                    return answer.body
                if answer.status not in BUSY:
                    raise RefusedByCluster(answer)
            except (OSError, http.client.HTTPException, ValueError) as error:
                failure = str(error) or type(error).__name__
            self.close()
            if time.monotonic() > ends_at:
                raise NobodyAnswered(f"no node answered for {UNANSWERED_SECONDS:.0f} s; the last one: {failure}")
            self._place += 1
            time.sleep(AGAIN_SECONDS)

    def _ask(self, method: str, path: str, data: bytes | None, key: str) -> Answer:
        endpoint = self._endpoints[self._place % len(self._endpoints)]
        if self._connection is None:
            self._connection = connection_to(endpoint, TIMEOUT_SECONDS)
        self._connection.request(method, self._path + path, data, self._headers | {"Idempotency-Key": key})
        response = self._connection.getresponse()
        text = response.read()
        return Answer(endpoint, response.status, json.loads(text) if text else {})

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
