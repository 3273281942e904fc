"""`@once` and `events` in the released client 0.3.0."""

from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.waiting import eventually
from tests.clients.lookups import named, waiting
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

VERSION = "0.3.0"
_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"run {next(_names)}"


@pytest.mark.parametrize(
    ("action", "body", "expected"),
    [
        ("complete", {"result": {"text": "größe ✓"}}, {"result": {"text": "größe ✓"}}),
        ("fail", {"error": "bad ✗", "maxAttempts": 1}, {"error": ["OnceFailedError", "bad ✗"]}),
    ],
)
def test_waiter_receives_the_outcome_of_the_holder(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, action: str, body: dict, expected: dict
) -> None:
    first, second, _ = shared_cluster.nodes
    key = {"scopeId": shared_space.do(first, "PUT", f"/runs/{named(run)}", {})["id"], "key": "work:piece"}
    holder = {"holder": "h", "holderSession": "s", "leaseSeconds": 600}
    token = shared_space.do(first, "POST", "/once/acquire", key | holder)["token"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        waiter = crowd.start(VERSION, "once_twice.py", second, "return", "30s")
        crowd.until(lambda: waiting([second]))
        shared_space.do(first, "POST", f"/once/{action}", key | body | {"token": token})
        assert waiter.finish() == {"first": expected, "second": expected}


def test_failing_call_is_retried_up_to_its_attempt_limit(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    node = shared_cluster.nodes[0]
    with ClientProgram(VERSION, "once_fails.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        assert program.finish() == {
            "recovers": ["try 1 is bad", "try 2 is good", "try 2 is good"],
            "fails": ["try 1 is bad", ["ValueError: try 2 is bad", 2], ["ValueError: try 2 is bad", 2]],
        }


def test_paused_holder_loses_its_key_to_a_waiter(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = shared_space.do(first, "PUT", f"/runs/{named(run)}", {})["id"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        sleeper = crowd.start(VERSION, "once_twice.py", first, "wait", "5s")
        sleeper.wait_for("began")
        crowd.until_changed(
            lambda: shared_space.do(first, "GET", f"/once?scopeId={scope}&key=work:piece")["leaseExpiresAt"]
        )
        sleeper.program.pause()
        heir = crowd.start(VERSION, "once_twice.py", second, "return", "30s")
        assert heir.finish()["first"] == {"result": heir.program.pid}
        sleeper.program.resume()
        seen = sleeper.finish()
    assert (seen["first"]["error"][0], seen["second"]) == ("LeaseLostError", {"result": heir.program.pid})


@pytest.mark.parametrize("end", ["stop", "finish"])
def test_a_new_run_starts_fresh(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, end: str
) -> None:
    with ClientProgram(VERSION, "once_again.py", shared_space, shared_cluster.nodes[1], tmp_path, run, end) as program:
        seen = program.finish()
    assert seen["results"] == [1, 1, 2, 2]
    assert seen["executions"] == [1, 1]
    assert seen["ids"][0] != seen["ids"][1]
    assert seen["stopped"]


def test_running_call_is_signalled_when_its_run_stops(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = shared_space.do(first, "PUT", f"/runs/{named(run)}", {})["id"]
    with ClientProgram(
        VERSION, "once_twice.py", shared_space, second, tmp_path, "wait", "10m", RUNSTATE_RUN=run
    ) as worker:
        worker.wait_for("began")
        shared_space.do(first, "POST", f"/scopes/{scope}/cancel", {})
        seen = worker.finish()
    # The finished work's result is still accepted, but no new work starts.
    assert (seen["first"], seen["second"]["error"][0]) == ({"result": worker.program.pid}, "StoppedError")


def test_events_stream_has_no_gaps(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    first, second, _ = shared_cluster.nodes
    with ClientProgram(VERSION, "run_events.py", shared_space, first, tmp_path, RUNSTATE_RUN=run) as watcher:
        scope = watcher.wait_for("run")
        numbers = count()

        def saw_enough() -> bool:
            me = {"scopeId": scope, "key": f"work:{next(numbers)}"}
            token = shared_space.do(second, "POST", "/once/acquire", {**me, "holder": "h", "holderSession": "s"})[
                "token"
            ]
            shared_space.do(second, "POST", "/once/complete", {**me, "token": token, "result": None})
            return not watcher.program.alive

        # The watch starts shortly after the join. There are no gaps after its first event.
        eventually(saw_enough, within_seconds=20, what=watcher.program.log_tail)
        seen = watcher.finish()["seen"]
    assert all(aware for _, _, aware in seen)
    completed = [key for kind, key, _ in seen if kind == "once.completed"]
    first_seen = int(completed[0].partition(":")[2])
    assert completed == [f"work:{first_seen + step}" for step in range(3)]
