"""Timers with the released clients, across leader and client crashes.

The tests cover `sleep` in 0.3.0, and the timer calls in 0.1.1 and 0.2.0.
"""

import time
from collections import Counter
from datetime import datetime
from itertools import count, pairwise
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.waiting import eventually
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


def _timer(space: Space, node: Node, run: str, name: str) -> dict[str, Any]:
    return space.do(node, "PUT", f"/timers/by-name/{quote(name)}", {"scopeId": _scope(space, node, run)})


def _fires_at(timer: dict[str, Any]) -> float:
    return datetime.fromisoformat(timer["fireAt"]).timestamp()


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


@pytest.mark.timeout(600)
def test_sleepers_at_all_nodes_wake_together_although_the_leader_dies_meanwhile(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    leader = shared_cluster.leader()
    awake = shared_cluster.followers()
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        sleepers = [crowd.start("0.3.0", "sleep_once.py", node, "nap", "6s") for node in awake for _ in range(2)]
        for program in sleepers:
            program.wait_for("sleeps")
        eventually(lambda: _timer(shared_space, awake[0], run, "nap"), within_seconds=10, what="the timer is armed")
        leader.program.kill()
        # A process that starts later, or restarts after a crash, sleeps only for the remaining time.
        crowd.kill(sleepers.pop())
        sleepers.append(crowd.start("0.3.0", "sleep_once.py", awake[1], "nap", "6s"))
        woke = [program.wait_for("woke") for program in sleepers]
        shared_cluster.restart([leader])
    timer = _timer(shared_space, leader, run, "nap")
    assert timer["state"] == "ACKED"
    assert min(woke) >= _fires_at(timer)
    assert max(woke) < _fires_at(timer) + 6, "no process may restart the sleep"
    assert len(events(shared_space, leader, "timer.fired", "nap")) == 1


def test_a_stopped_run_wakes_its_sleepers(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        sleepers = [crowd.start("0.3.0", "sleep_once.py", node, "long", "10s") for node in (first, second)]
        for program in sleepers:
            program.wait_for("sleeps")
        eventually(lambda: _timer(shared_space, third, run, "long"), within_seconds=10, what="the timer is armed")
        shared_space.do(third, "POST", f"/scopes/{_scope(shared_space, third, run)}/cancel", {})
        assert all(program.wait_for("stopped") for program in sleepers)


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


@pytest.mark.timeout(600)
def test_timers_fire_on_over_a_leaders_death(shared_cluster: Cluster, shared_space: Space, tmp_path: Path) -> None:
    with WorkerGroup(shared_space, tmp_path) as crowd:
        for version, node in zip(("0.1.1", "0.2.0"), shared_cluster.followers(), strict=True):
            crowd.start(version, "timer_on_and_on.py", node)
        crowd.over_a_leaders_death(lambda: crowd.count("timer"), 4)
        crowd.terminate()
    waited = [line for program in crowd.programs for line in program.seen() if "timer" in line]
    assert min(line["late"] for line in waited) >= 0
    fired = Counter(event["aggregate"]["id"] for event in events(shared_space, shared_cluster.nodes[0], "timer.fired"))
    assert {line["timer"]: fired[line["timer"]] for line in waited} == {line["timer"]: 1 for line in waited}


@pytest.mark.timeout(600)
def test_older_clients_receive_recurring_firings(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    """Each firing is consumed once, even across a leader crash. A cron timer in the run does not interfere."""
    node = shared_cluster.nodes[0]
    scope = _scope(shared_space, node, run)
    timer = shared_space.do(node, "POST", "/timers", {"scopeId": scope, "everySeconds": 1, "missed": "CATCH_UP"})["id"]
    shared_space.do(node, "POST", "/timers", {"scopeId": scope, "cron": "* * * * *"})
    with WorkerGroup(shared_space, tmp_path) as crowd:
        for version, follower in zip(("0.1.1", "0.2.0"), shared_cluster.followers(), strict=True):
            crowd.start(version, "timer_recurs.py", follower, scope, timer)
        crowd.over_a_leaders_death(lambda: crowd.count("fired"), 4)
        crowd.terminate()
        waits = crowd.count("fired")
    shared_space.do(node, "POST", f"/timers/{timer}/cancel", {})
    of_timer = [event for event in events(shared_space, node, "timer.") if event["aggregate"]["id"] == timer]
    fired = [event["payload"]["fireAt"] for event in of_timer if event["type"] == "timer.fired"]
    acked = [event["payload"]["fireAt"] for event in of_timer if event["type"] == "timer.acked"]
    assert len(set(acked)) == len(acked)
    assert len(acked) <= waits, "two clients that saw the same firing may both have acked it"
    assert max(sum("fired" in line for line in program.seen()) for program in crowd.programs) <= len(acked)
    assert set(acked) <= set(fired)
    times = [datetime.fromisoformat(at).timestamp() for at in fired]
    assert [round(after - before) for before, after in pairwise(times)] == [1] * (len(times) - 1)
    assert times[-1] <= time.time()
