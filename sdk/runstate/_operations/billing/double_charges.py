"""Warn of a call that may be charged twice: by an instrumented meter, and by the program through a budget's handle.

SDK 0.4.0 did not meter some servers, so its programs charged those calls themselves. The SDK cannot know whether such a
charge means the same call.
"""

from __future__ import annotations

from runstate._runtime.reporting import report_once
from runstate._session.session import Space

_servers: dict[tuple[str, str, str], str] = {}  # by each budget that this process has charged for a further server


def _key(space: Space, budget: str) -> tuple[str, str, str]:
    return space.session.config.base_url, space.id, budget


def note_further_charge(space: Space, budget: str, server: str) -> None:
    """Call this when a meter reserves from a budget for a call to a further server."""
    _servers[_key(space, budget)] = server


def warn_if_metered(space: Space, budget: str) -> None:
    """Call this when a handle charges a budget."""
    if (server := _servers.get(_key(space, budget))) is not None:
        report_once(
            f"budget {budget!r} is charged through its handle, and instrument() also charges it for the model calls to "
            f"{server}. If these are the same calls, they are charged twice, so remove your own charge. Otherwise pass "
            "that server's URL to instrument()."
        )
