"""Tests for the background poll of a run's state."""

from runstate import Runstate
from runstate._core.runtime.loop import private_loop, run_sync
from runstate.runs import run as runs


def test_idle_poll_ends_without_reading_the_settings(monkeypatch):
    """The settings can be gone by then, as after a block of `runstate.testing`."""
    monkeypatch.delenv("RUNSTATE_API_KEY", raising=False)
    monkeypatch.setattr(runs, "POLL_INTERVAL_SECONDS", 0)
    run = Runstate()._run
    run._polling_loop = private_loop()
    run_sync(run._poll())
    assert run._polling_loop is None
