"""`gather` in the released client 0.3.0: returning once enough jobs finish, and the effect on the other jobs."""

import json
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from tests.clients.jobs import said
from tests.clients.lookups import events
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

LEASE = {"lease": "5s"}  # the client's minimum; a worker notices a loss after a third of it

_names = count()


@pytest.fixture
def name() -> str:
    """A unique name for a queue and a run in the shared space."""
    return f"gather/ü {next(_names)}"


def _worker(crowd: WorkerGroup, node: Node, name: str, kind: str = "plain", **options: Any) -> ClientProgram:
    return crowd.start("0.3.0", "queue_serve.py", node, name, kind, json.dumps({**LEASE, **options}))


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_gather_returns_the_needed_results(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, kind: str
) -> None:
    """The client ignores errors when it reports verdicts or cancels jobs, so the test checks each group's outcome."""
    first, second, _ = shared_cluster.nodes
    one, two, failing = {"number": 1}, {"number": 2}, {"number": 3, "good": 99}
    endless = {"number": 4, "until": [str(tmp_path / "never")]}
    cases = [
        ([one, failing, two], {}, [1, 2], "all_terminal"),
        ([one, two], {"accept": [2]}, [2], "all_terminal"),
        ([one, two, one], {}, [1, 1, 2], "scope_cancelled"),  # the duplicate leaves the group one member short
        ([one, endless], {"need": 1}, [1], "accepted"),
        ([one, endless], {"need": 2, "accept": []}, "too many results were rejected", "unreachable"),
        ([failing, endless], {"need": 2}, "handler_error: ValueError: try 2 is bad ✗", "unreachable"),
        ([endless], {"timeout": 0.3}, "TimeoutError", "scope_cancelled"),
    ]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        _worker(crowd, first, name, kind, attempts=2, concurrency=8)
        calls = json.dumps([case[:2] for case in cases])
        outcomes = crowd.start("0.3.0", "queue_gather.py", second, name, kind, calls).finish()["outcomes"]
    assert outcomes == [case[2] for case in cases]
    decisions = events(shared_space, first, "group.finalized")[-len(cases) :]
    assert [event["payload"]["reason"] for event in decisions] == [case[3] for case in cases]


def test_parent_worker_outlives_a_stopped_child_run(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name)
        producer = crowd.start("0.3.0", "queue_child.py", second, name, may_end)
        running, pending = producer.wait_for("sent")
        crowd.until(lambda: any(line["began"] == "running" for line in said([worker], "began")))
        (tmp_path / "may end.stop").touch()
        producer.wait_for("stopped")
        worker.wait_for("lost")
        seen = producer.finish()
        assert {what: seen[what] for what in ("below", "running", "pending", "above")} == {
            "below": "below",
            "running": "StoppedError",
            "pending": "StoppedError",
            "above": "above",
        }

        def ended(task_id: str) -> bool:
            view = shared_space.do(third, "GET", f"/tasks/{task_id}?waitMs=10000")
            return (view["state"], view["outcomeReason"]) == ("CANCELLED", "scope_cancelled")

        assert ended(running)
        assert ended(pending)
        crowd.terminate()
    assert [line["began"] for line in said([worker], "began")] == ["below", "running", "above"]
    assert said([worker], "lost")[0]["reason"] == "LeaseLostError"
