"""Decide how long each attempt of a request may take, and what follows when one fails.

This module does no I/O and reads no clock. `sdk/fixtures/retries.json` specifies it for both SDKs.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

FIRST_QUEUE_MS = 1_000  # how long an overloaded node may queue a request
RETRY_QUEUE_MS = 2_000  # the same after it was shed, so that it outlasts new requests
QUEUE_SHARE = 0.8  # of an attempt's timeout at most, so that the 429 arrives before it
SHED_PAUSE_SECONDS = 1.0  # if the response has no Retry-After
MOVED_POLL_GRACE_SECONDS = 1.0  # for the response of the node that a long poll has moved to
LAST_ATTEMPT_SECONDS = 0.25  # with less time left, a retry would probably turn a 429 into an unknown outcome
SHORTEST_ATTEMPT_SECONDS = 0.05
TIMEOUT_GRID_MS = 100  # only writes with the same timeout share a batch


@dataclass(frozen=True)
class Limits:
    """The limits of one attempt.

    Attributes:
        timeout_seconds: How long the client waits for the response.
        poll_seconds: How long the node may hold a long poll.
        queue_ms: How long an overloaded node may queue the request.
    """

    timeout_seconds: float
    poll_seconds: float
    queue_ms: int


@dataclass(frozen=True)
class Failure:
    """What is known after an attempt that did not end the request.

    Attributes:
        is_shed: An overloaded node has rejected the attempt without applying it.
        retry_after: The seconds for which that node has asked the client to wait.
        has_other_node: That node takes no more connections, but another one may.
        has_timeout_response: A node without a leader has said how the long poll ends if nothing happens.
        is_hopeless: The client is closed, or every node has failed in a way that retries cannot fix.
        adds_to_overload: The request starts new work, and a node has recently shed a request of this client.
    """

    is_shed: bool = False
    retry_after: float | None = None
    has_other_node: bool = False
    has_timeout_response: bool = False
    is_hopeless: bool = False
    adds_to_overload: bool = False


@dataclass(frozen=True)
class Decision:
    """What follows a failure: another attempt after the pause, the long poll's timeout response, or an error."""

    action: Literal["retry", "reply", "fail"]
    pause_seconds: float = 0.0


class RetryPlan:
    """The timing of one request. All times are seconds on the caller's clock."""

    def __init__(
        self,
        now: float,
        *,
        within_seconds: float,
        first_attempt_seconds: float,
        longest_attempt_seconds: float,
        long_poll_seconds: float = 0.0,
        busy_until: float = math.inf,
        retries: int | None = None,
    ) -> None:
        """See `Transport.request` for the limits. `retries` is None if only the time limits them."""
        self._long_poll_seconds = long_poll_seconds
        self._poll_ends_at = now + long_poll_seconds
        self.deadline = self._poll_ends_at + within_seconds
        self._busy_until = min(busy_until, now + within_seconds - LAST_ATTEMPT_SECONDS)
        self._attempt_seconds = min(first_attempt_seconds, longest_attempt_seconds)
        self._longest_seconds = longest_attempt_seconds
        self._retries = math.inf if retries is None else retries
        self._failures = 0
        self._queue_ms = FIRST_QUEUE_MS
        self._has_timeout_response = False
        self._began_at = now

    def begin_attempt(self, now: float) -> Limits:
        """Note that an attempt starts, and return its limits."""
        self._began_at = now
        left_ms = round(1000 * (self.deadline - now))
        poll_seconds = self._long_poll_seconds
        if self._failures:
            left_ms = math.ceil(left_ms / TIMEOUT_GRID_MS) * TIMEOUT_GRID_MS
            poll_seconds = max(self._poll_ends_at - now, 0.0)
        timeout = max(min(self._attempt_seconds + self._long_poll_seconds, left_ms / 1000), SHORTEST_ATTEMPT_SECONDS)
        queue_ms = min(self._queue_ms, round((timeout - poll_seconds) * QUEUE_SHARE * 1000))
        return Limits(timeout, poll_seconds, max(queue_ms, 1))

    def decide(self, now: float, failure: Failure, chance: float) -> Decision:
        """Return what follows the attempt's failure. `chance` is a random number from 0 to 1, for the jitter."""
        self._failures += 1
        # If the whole cluster has no leader, a long poll must still end on time, as if it had stayed on its node.
        if failure.has_timeout_response:
            self._has_timeout_response = True
            self.deadline = min(self.deadline, self._poll_ends_at + MOVED_POLL_GRACE_SECONDS)
            self._busy_until = min(self._busy_until, self.deadline)
        if now >= self.deadline or self._failures > self._retries:
            return self._give_up()
        if failure.is_hopeless:
            return Decision("fail")
        if failure.is_shed:
            return self._after_shedding(now, failure, chance)
        # Nodes that fail at once, such as removed ones, must not lengthen the wait for one that hangs.
        if now - self._began_at < self._attempt_seconds / 2:
            return Decision("retry")
        pause = 2 * self._attempt_seconds * (0.25 + 0.75 * chance)
        self._lengthen_attempts()
        if not failure.adds_to_overload:
            return Decision("retry")
        spare_seconds = max(self._busy_until - now, 0.0) / 4  # the rest is left for further attempts
        return Decision("retry", min(pause, spare_seconds))

    def _after_shedding(self, now: float, failure: Failure, chance: float) -> Decision:
        pause = 0.0
        if not failure.has_other_node:
            seconds = SHED_PAUSE_SECONDS if failure.retry_after is None else failure.retry_after
            pause = seconds * (1.0 + 0.25 * chance)
            if now + pause > self._busy_until:
                return self._give_up()
        if self._queue_ms != RETRY_QUEUE_MS:
            self._queue_ms = RETRY_QUEUE_MS
            self._lengthen_attempts()  # leaves time to serve it after the longer queueing
        return Decision("retry", pause)

    def _lengthen_attempts(self) -> None:
        self._attempt_seconds = min(2 * self._attempt_seconds, self._longest_seconds)

    def _give_up(self) -> Decision:
        return Decision("reply" if self._has_timeout_response else "fail")
