"""Find the limits that the cluster stores under a meter's name, which the meter applies even if it omits them."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass

from runstate._core.runtime import clock
from runstate._core.session.session import Space

REFRESH_SECONDS = 10.0  # another process can create a limit at any time


@dataclass(frozen=True)
class StoredLimits:
    """The names of a meter's resources, by their collection in the HTTP API. `read_at` is by `clock.monotonic`."""

    names: Mapping[str, list[str]]
    read_at: float


async def read_stored(space: Space, meter: str, declared: Hashable) -> StoredLimits:
    """Return a recent list of the limits under a meter's name.

    Only meters that declare the same limits share a list, because one that was read for another meter may be older than
    the limits which that meter has created.
    """

    async def read() -> StoredLimits:
        reply = await space.request("GET", "/limits", query={"name": meter})
        return StoredLimits(reply.body, clock.monotonic())

    key = "stored limits", meter, declared
    stored = await space.cached(key, read)
    if clock.monotonic() - stored.read_at < REFRESH_SECONDS:
        return stored
    space.session.cache.discard(lambda value: value is stored)
    return await space.cached(key, read)


def forget_stored(space: Space) -> None:
    """Make the next calls read their lists again, because a limit may have been deleted."""
    space.session.cache.discard(lambda value: isinstance(value, StoredLimits))
