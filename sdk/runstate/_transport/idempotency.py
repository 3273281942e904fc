"""Generate idempotency keys, and collect those whose responses the cluster no longer needs to store.

A key is `SESSION:NUMBER:RANDOM`. The cluster replaces an acknowledged response with one bit, enough to reject a
delayed copy of the request. Acknowledging only saves memory: an unacknowledged response expires after 15 minutes.
"""

from __future__ import annotations

import secrets
import time

BATCH_KEYS = 256
# Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them from
# getting each other's responses, and they have separate sessions again after this much wall time.
SESSION_SECONDS = 60.0


class IdempotencyKeys:
    """The keys of one transport. Use it only on the private loop."""

    def __init__(self) -> None:
        self._session = ""
        self._session_began = 0.0
        self._number = 0
        self._finished: list[str] = []

    def new(self) -> str:
        """Return a key that no other request has."""
        now = time.time()
        if not self._session or abs(now - self._session_began) > SESSION_SECONDS:
            self._session, self._session_began, self._number = secrets.token_hex(10), now, 0
        self._number += 1
        return f"{self._session}:{self._number}:{secrets.token_hex(4)}"

    def finish(self, key: str) -> list[str]:
        """Record that a key will not be sent again. Return a full batch to acknowledge, or an empty list."""
        self._finished.append(key)
        if len(self._finished) < BATCH_KEYS:
            return []
        batch, self._finished = self._finished, []
        return batch
