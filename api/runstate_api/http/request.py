"""`Call`: one API call as an endpoint sees it, either an HTTP request or one operation of a batch.

An error in the path or body is stored in `invalid` and raised only after authorization, so that the response reveals
nothing to a caller without access.
"""

import math
from hashlib import blake2b
from typing import TYPE_CHECKING

from runstate_api.core.limits import IDEMPOTENCY_KEY_CHARACTERS, QUEUE_SECONDS
from runstate_statemachine.schema.errors import VALIDATION_FAILED, ApiError
from runstate_statemachine.schema.log_entry import UNNUMBERED

if TYPE_CHECKING:
    from aiohttp import web

    from runstate_api.http.connection import Connection

FINGERPRINT_BYTES = 16
HEADER_DIGITS = 9


class Call:
    """One API call.

    Attributes:
        id: The request ID.
        path: The path as it was sent, without the query string.
        values: The decoded values of the route's path fields, except the space ID.
        space: The space ID in the path, or "".
        actor: The SHA-256 of the API key, OPERATOR, or empty without a key.
        connection: The client's connection, or None in a batch.
        attempt: The value of the Idempotency-Attempt header, or UNNUMBERED.
        arrival_index: The last log index that this node had applied when the request's headers arrived.
        request: The aiohttp request, or None in a batch.
        started: When the call arrived, in loop seconds.
        deadline: Until when the call may wait for a leader, in loop seconds.
        queue_seconds: How long the call may wait for its turn, if it is new work on an overloaded node.
        wait_seconds_max: The limit that the client has set on a long poll, whatever the body or query asks for.
        requires_leader: The client wants an error if this node stays without a leader.
        timeout_response: The status and body that a waiting call would get if it timed out now, if they are known.
        read_index: The log index of the local state that the call was evaluated against, or 0.
        invalid: A validation error to raise after authorization.
        held_bytes: The bytes that its body holds in the `BodyBudget`.
        ordered: The call must keep its position among the writes of its batch, so it takes no shortcut past the log.
        hurried: The call is in a batch that holds more than renewals, so it waits for no shared round.
        waited: The call is a long poll or a stream, so the latency histogram excludes it.
        streaming: A streamed response has begun, so no other response is possible.
    """

    __slots__ = (
        "_idempotency",
        "actor",
        "arrival_index",
        "attempt",
        "body",
        "connection",
        "deadline",
        "held_bytes",
        "hurried",
        "id",
        "idempotency_key",
        "invalid",
        "method",
        "ordered",
        "path",
        "query",
        "queue_seconds",
        "read_index",
        "request",
        "requires_leader",
        "space",
        "started",
        "streaming",
        "timeout_response",
        "values",
        "wait_seconds_max",
        "waited",
    )

    def __init__(
        self,
        id_: str,
        method: str,
        path: str,
        query: str,
        idempotency_key: str | None,
        connection: Connection | None,
        started: float,
        deadline: float,
    ) -> None:
        self.id = id_
        self.method = method
        self.path = path
        self.query = query
        self.body = b""
        self.held_bytes = 0
        self.idempotency_key = idempotency_key
        self._idempotency: tuple[str, bytes] | None = None
        self.connection = connection
        self.attempt = UNNUMBERED
        self.arrival_index = 0
        self.started = started
        self.deadline = deadline
        self.queue_seconds = QUEUE_SECONDS
        self.wait_seconds_max = math.inf
        self.requires_leader = False
        self.timeout_response: tuple[int, object] | None = None
        self.actor = b""
        self.space = ""
        self.read_index = 0
        self.request: web.BaseRequest | None = None
        self.values: list[str] = []
        self.invalid: ApiError | None = None
        self.ordered = False
        self.hurried = False
        self.streaming = False
        self.waited = False

    def set_attempt(self, header: str) -> None:
        """Parse the Idempotency-Attempt header. An invalid value makes the call invalid."""
        if number := _whole_number(header):
            self.attempt = number
        else:
            text = f"Idempotency-Attempt: must be a whole number from 1 to {'9' * HEADER_DIGITS}"
            self.invalid = ApiError(VALIDATION_FAILED, text)

    def set_queue_limit(self, header: str) -> None:
        """Parse the X-Max-Queue-Ms header. An invalid value makes the call invalid."""
        if (queue_ms := _whole_number(header)) is not None:
            self.queue_seconds = min(queue_ms / 1000, QUEUE_SECONDS)
        else:
            self.invalid = ApiError(VALIDATION_FAILED, "X-Max-Queue-Ms: must be a whole number of milliseconds")

    def set_wait_limit(self, header: str) -> None:
        """Parse the X-Max-Wait-Ms header. An invalid value makes the call invalid."""
        if (wait_ms := _whole_number(header)) is not None:
            self.wait_seconds_max = wait_ms / 1000
        else:
            self.invalid = ApiError(VALIDATION_FAILED, "X-Max-Wait-Ms: must be a whole number of milliseconds")

    def set_leader_requirement(self, header: str, *, needs_key: bool) -> None:
        """Parse the X-Require-Leader header. It makes the call invalid unless a retry would be safe."""
        needs_key = needs_key and self.method not in ("GET", "HEAD")
        if header not in ("true", "false"):
            self.invalid = ApiError(VALIDATION_FAILED, "X-Require-Leader: must be true or false")
        elif header == "true" and needs_key and self.idempotency_key is None:
            text = "X-Require-Leader: a write that is ended must be safe to retry; add an Idempotency-Key header"
            self.invalid = ApiError(VALIDATION_FAILED, text)
        else:
            self.requires_leader = header == "true"

    def wait_ends_at(self, seconds: float) -> float:
        """Return the loop time at which a long poll ends that asks to wait for `seconds`."""
        return self.started + min(seconds, self.wait_seconds_max)

    def idempotency(self) -> tuple[str, bytes] | None:
        """Return the idempotency key and a fingerprint of the method, path and body, or None without a key.

        The result is cached, so the body must be complete. Raises VALIDATION_FAILED for an invalid key.
        """
        key = self.idempotency_key
        if key is None or self._idempotency is not None:
            return self._idempotency
        if not 0 < len(key) <= IDEMPOTENCY_KEY_CHARACTERS:
            raise ApiError(
                VALIDATION_FAILED, f"Idempotency-Key: must have 1 to {IDEMPOTENCY_KEY_CHARACTERS} characters"
            )
        try:
            key.encode()
            request_line = f"{self.method} {self.path}\n".encode()
        except UnicodeEncodeError:  # invalid UTF-8 arrives as lone surrogates
            raise ApiError(VALIDATION_FAILED, "Idempotency-Key: must be UTF-8") from None
        self._idempotency = key, blake2b(request_line + self.body, digest_size=FINGERPRINT_BYTES).digest()
        return self._idempotency


def _whole_number(header: str) -> int | None:
    return int(header) if header.isascii() and header.isdecimal() and len(header) <= HEADER_DIGITS else None
