"""Generate idempotency keys, number their attempts, and collect the keys whose responses need not be stored.

A key is `SESSION:NUMBER:RANDOM`. The cluster replaces an acknowledged response with one bit, enough to reject a
delayed copy of the request. Acknowledging only saves memory: an unacknowledged response expires after 15 minutes.

An attempt without a response may still reach the cluster. The next attempt has a higher number, so if the cluster
rejects that one, it rejects the earlier ones too. A rejected first attempt makes the cluster store nothing.
"""

from __future__ import annotations

import secrets
import time
from collections import OrderedDict

from runstate._core.runtime import clock

BATCH_KEYS = 256
# Copies of a process restored from one VM snapshot share the session and the counter. The random suffix keeps them from
# getting each other's responses, and they have separate sessions again after this much wall time.
SESSION_SECONDS = 60.0
RETENTION_SECONDS = 900.0  # how long the cluster remembers a key


class IdempotencyKeys:
    """The keys of one transport. Use it only on the private loop."""

    def __init__(self) -> None:
        self._session = ""
        self._session_began = 0.0
        self._number = 0
        self._finished: list[str] = []
        self._in_doubt: OrderedDict[str, tuple[int, float]] = OrderedDict()  # the next attempt, and the last use

    def new(self) -> str:
        """Return a key that no other request has."""
        now = time.time()
        if not self._session or abs(now - self._session_began) > SESSION_SECONDS:
            self._session, self._session_began, self._number = secrets.token_hex(10), now, 0
        self._number += 1
        return f"{self._session}:{self._number}:{secrets.token_hex(4)}"

    def attempt(self, key: str) -> int:
        """Return the number of the key's next attempt. Above 1, an earlier attempt may still be applied."""
        if key not in self._in_doubt:
            return 1
        number, _ = self._in_doubt[key]
        self._remember(key, number)
        return number

    def note_unanswered(self, key: str) -> None:
        """Record that an attempt with this key was sent, and that its outcome is unknown."""
        self._remember(key, self.attempt(key) + 1)

    def _remember(self, key: str, number: int) -> None:
        now = clock.monotonic()
        self._in_doubt[key] = number, now
        self._in_doubt.move_to_end(key)
        while next(iter(self._in_doubt.values()))[1] < now - RETENTION_SECONDS:
            self._in_doubt.popitem(last=False)

    def finish(self, key: str) -> list[str]:
        """Record that a key will not be sent again. Return a full batch to acknowledge, or an empty list."""
        self._finished.append(key)
        if len(self._finished) < BATCH_KEYS:
            return []
        batch, self._finished = self._finished, []
        return batch
