"""Timers with the released clients: `sleep` in 0.3.0, and the timer calls in 0.1.1 and 0.2.0."""

from itertools import count
from pathlib import Path
from urllib.parse import quote

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from tests.clients.lookups import events
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"timers {next(_names)}"


def _scope(space: Space, node: Node, run: str) -> str:
    return str(space.do(node, "PUT", f"/runs/{quote(run)}", {})["id"])


# ---------------------------------------------------------------------- sleep


def test_sleep_durations_and_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    node = shared_cluster.nodes[1]
    with ClientProgram("0.3.0", "sleep_life.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        seen = program.finish()
    assert seen["duration"] in (2, 3, 4)
    assert seen["until"] in (2, 3, 4)
    assert {name: seen[name] for name in seen if name not in ("duration", "until")} == {
        "again": 0,
        "past": 0,
        "both": "ConfigError",
        "neither": "ConfigError",
        "stopped": "StoppedError",
    }


def test_a_stopped_run_wakes_its_sleepers(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = _scope(shared_space, first, run)
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        sleeper = crowd.start("0.3.0", "sleep_once.py", second, "long", "10m")
        crowd.until(lambda: shared_space.call(first, "PUT", "/timers/by-name/long", {"scopeId": scope}).status == 200)
        shared_space.do(first, "POST", f"/scopes/{scope}/cancel", {})
        assert sleeper.wait_for("stopped")


# ---------------------------------------------------------------------- the calls of older clients


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_timer_lifecycle(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, version: str) -> None:
    first, second, _ = shared_cluster.nodes
    with ClientProgram(version, "timer_life.py", shared_space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen.pop("after") in (2, 3, 4)
    assert seen == {
        "not early": True,
        "taken": "WAIT_TIMEOUT",
        "at": ["2019-12-31T19:00:00+00:00", True],
        "cancelled": ["CANCELLED", "CANCELLED"],
        "never": "WAIT_TIMEOUT",
        "over": "SCOPE_CANCELLED",
    }


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_older_clients_receive_recurring_firings(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, version: str
) -> None:
    """Each firing is consumed once. A cron timer in the run does not interfere."""
    node = shared_cluster.nodes[0]
    scope = _scope(shared_space, node, run)
    timer = shared_space.do(node, "POST", "/timers", {"scopeId": scope, "everySeconds": 1, "missed": "CATCH_UP"})["id"]
    shared_space.do(node, "POST", "/timers", {"scopeId": scope, "cron": "* * * * *"})
    with ClientProgram(version, "timer_recurs.py", shared_space, node, tmp_path, scope, timer) as program:
        program.finish()
    shared_space.do(node, "POST", f"/scopes/{scope}/cancel", {})
    acked = [
        event["payload"]["fireAt"] for event in events(shared_space, node, "timer.acked") if event["scopeId"] == scope
    ]
    assert len(set(acked)) == len(acked) == 2
