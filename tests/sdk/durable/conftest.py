"""A client with its own run, and a scene for each test."""

import sys
import threading
from types import SimpleNamespace

import pytest

from runstate._core.runtime import clock
from runstate._core.waits import deadlocks
from runstate.durable.engine import turns
from runstate.durable.other_jobs import job_waits
from runstate.queues.worker import attempt
from tests.sdk.durable.scene import Agents, ReplayClock, Scene
from tests.sdk.support.clients import client as client
from tests.sdk.support.clients import name as name


@pytest.fixture
def scene(client, name):
    return Scene(client, name)


@pytest.fixture
def agents(client, name):
    return Agents(client, name)


@pytest.fixture
def replay_clock(monkeypatch):
    """Replace the clock by which a worker finds that a replay is stuck, or that a branch is idle."""
    made = ReplayClock()
    for module_name, module in sys.modules.copy().items():
        if module_name.startswith("runstate.durable.") and hasattr(module, "clock"):
            monkeypatch.setattr(module, "clock", SimpleNamespace(now=clock.now, monotonic=made.monotonic))
    stop = threading.Event()
    ticker = threading.Thread(target=made.tick, args=[stop])
    ticker.start()
    yield made
    stop.set()
    ticker.join()


@pytest.fixture
def short_stall(monkeypatch):
    """Report a certain divergence at once."""
    monkeypatch.setattr(turns, "CERTAIN_STALL_SECONDS", 0.05)


@pytest.fixture
def short_timers(monkeypatch):
    """Pause a job, and read its messages, without delay."""
    monkeypatch.setattr(attempt, "WATCH_SECONDS", 0.02)
    monkeypatch.setattr(job_waits, "SETTLE_SECONDS", 0.02)
    monkeypatch.setattr(job_waits, "MESSAGE_POLL_SECONDS", 0.05)
    monkeypatch.setattr(deadlocks, "CHECK_SECONDS", (0.02, 5.0))
    monkeypatch.setattr(deadlocks, "SPACING_SECONDS", 0.02)
