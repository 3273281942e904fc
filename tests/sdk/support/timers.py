"""Lengthen the SDK's own timers, so that a slow or paused test sends the same requests as a fast one."""

import asyncio
from collections.abc import Callable

import pytest

from chaos.harness.waiting import HANG_SECONDS
from runstate.config import DEFAULT_ATTEMPT_SECONDS

LONG_TIMERS = {
    "runstate.llm.accounts.limits.REFRESH_SECONDS": 3600,
    "runstate.runs.run.POLL_INTERVAL_SECONDS": 3600,
    "runstate._core.transport.retrying.FIRST_ATTEMPT_SECONDS": DEFAULT_ATTEMPT_SECONDS,
    "runstate._core.transport.http.CONNECT_SECONDS": HANG_SECONDS,
    "runstate.limits.acquire.OVERTIME_SECONDS": HANG_SECONDS,
    "runstate.limits.acquire.LEAVE_SECONDS": HANG_SECONDS,
    "runstate.limits.acquire.RETRY_TIMEOUT_SECONDS": DEFAULT_ATTEMPT_SECONDS,
    "runstate._core.runtime.worker_loop.PATIENCE_SECONDS": HANG_SECONDS,
}


@pytest.fixture(autouse=True)
def long_timers(request, monkeypatch):
    """A test can patch a timer again. Tests with real nodes keep the defaults, because failover depends on them."""
    if "shared_cluster" not in request.fixturenames and not request.node.get_closest_marker("default_timers"):
        for name, seconds in LONG_TIMERS.items():
            monkeypatch.setattr(name, seconds)


def make_advanceable(loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that moves the loop's clock forward by some seconds. Any thread can call it."""
    real_time = loop.time
    jumps: list[float] = []
    monkeypatch.setattr(loop, "time", lambda: real_time() + sum(jumps))

    def advance(seconds: float) -> None:
        jumps.append(seconds)
        loop.call_soon_threadsafe(lambda: None)  # a sleeping loop would not notice the timers that are now due

    return advance
