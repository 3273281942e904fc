"""Decide whether a waiter outlasts its default timeout, because a dead holder's lease was stretched.

The default timeouts suit a lease of 30 seconds. A stretched one blocks its resource for up to two minutes.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from runstate._core.session.lease import STRETCHED_SECONDS
from runstate._core.session.lease_renewer import RENEW_SHARE, SLOW_SECONDS

EXTENSION_MS = 10_000  # how long such a waiter waits before it looks at the holders again


class DefaultTimeout(int):
    """A timeout in milliseconds that the program has not chosen."""


def is_overdue(holder: Mapping[str, Any], now: float) -> bool:
    """Return whether a claim or grant has a stretched lease that has missed its renewal."""
    if holder.get("leaseSeconds") != STRETCHED_SECONDS:
        return False
    left_seconds = datetime.fromisoformat(holder["leaseExpiresAt"]).timestamp() - now
    return left_seconds < STRETCHED_SECONDS * (1 - RENEW_SHARE) - SLOW_SECONDS
