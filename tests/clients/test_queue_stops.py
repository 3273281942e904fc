"""Idle workers react at once when their run ends or they are stopped, whichever node they poll."""

import json
import signal
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from tests.clients.jobs import lives, require_sound, said
from tests.clients.lookups import named, waiting
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.clients.worker_group import WorkerGroup

AT_ONCE_SECONDS = 10.0  # well below the 20 s long-poll timeout

_names = count()


@pytest.fixture
def name() -> str:
    """A unique name for a queue and a run in the shared space."""
    return f"stops/ü {next(_names)}"


def _serve(
    crowd: WorkerGroup, node: Node, name: str, kind: str = "plain", *, version: str = "0.3.0", **options: object
) -> ClientProgram:
    return crowd.start(version, "queue_serve.py", node, name, kind, json.dumps(options))


def _in_seconds(seconds: float) -> str:
    return (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()


def _crowd_that_waits(
    crowd: WorkerGroup, space: Space, name: str, scope_id: str, nodes: list[Node]
) -> list[ClientProgram]:
    """Start an idle worker of each kind and release on each of these nodes."""
    space.do(nodes[0], "PUT", f"/mailboxes/by-name/{named(name)}", {})
    crowd.until(lambda: not waiting(nodes))  # no long polls left from an earlier test
    workers = [_serve(crowd, node, name, kind) for node, kind in zip(nodes, ("plain", "async", "plain"), strict=False)]
    workers += [crowd.start("0.2.0", "consume.py", node, name, scope_id, 30) for node in nodes]
    workers += [crowd.start("0.2.0", "admit_on_and_on.py", node, name, scope_id, 30, 20_000) for node in nodes]
    crowd.until(lambda: waiting(nodes) == len(workers))
    return workers


@pytest.mark.parametrize("end", ["cancel", "complete", "deadline"])
def test_idle_worker_exits_when_its_run_ends(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, end: str
) -> None:
    nodes = shared_cluster.nodes
    # A deadline passes whether or not the workers are ready, so that case starts fewer of them.
    deadline, places = ({"deadline": _in_seconds(9)}, nodes[:1]) if end == "deadline" else ({}, nodes)
    scope_id = shared_space.do(nodes[0], "PUT", f"/runs/{named(name)}", deadline)["id"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        workers = _crowd_that_waits(crowd, shared_space, name, scope_id, places)
        if end != "deadline":
            shared_space.do(nodes[1], "POST", f"/scopes/{scope_id}/{end}")
        # No worker waits for its 20-second timeout.
        crowd.until(lambda: all(program.program.status == 0 for program in workers), AT_ONCE_SECONDS)
    assert all("served" in program.seen()[-1] for program in workers)
    assert {line["refused"] for line in said(workers, "refused")} == {"SCOPE_CANCELLED"}, (
        "the error that client 0.2.0 receives"
    )


def test_running_job_is_recorded_after_its_run_ends(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _serve(crowd, first, name)
        jobs = [{"number": number, "until": [str(may_end)], "persists": True} for number in range(2)]
        producer = crowd.start("0.3.0", "queue_send.py", second, name, "send", json.dumps(jobs), "{}")
        producer.wait_for("sent")
        worker.wait_for("began")
        with ClientProgram(
            "0.3.0", "run_stop.py", shared_space, third, tmp_path, "finish", RUNSTATE_RUN=name
        ) as finisher:
            finisher.finish()
        pending = shared_space.do(second, "GET", f"/tasks/{producer.seen()[0]['sent'][1]}")
        assert (pending["state"], pending["outcomeReason"]) == ("CANCELLED", "scope_cancelled")
        may_end.touch()
        assert "served" in worker.finish()
        assert {"error": "StoppedError"} in producer.finish()["outcomes"]
        recorded = shared_space.do(third, "GET", f"/tasks/{producer.seen()[0]['sent'][0]}")
        assert (recorded["state"], recorded["outcome"]["by"]) == ("SUCCEEDED", worker.program.pid)
    require_sound(lives(shared_space, first, name))


def _terminated(program: ClientProgram) -> None:
    program.program.send(signal.SIGTERM)
    assert "served" in program.finish()


def _killed(program: ClientProgram) -> None:
    program.program.kill()


@pytest.mark.parametrize("end", [_terminated, _killed], ids=["terminated", "killed"])
def test_a_worker_that_is_gone_takes_no_job(
    shared_cluster: Cluster,
    shared_space: Space,
    tmp_path: Path,
    name: str,
    end: Callable[[ClientProgram], None],
) -> None:
    """A dead worker's long poll is removed, so the next job goes straight to another worker as attempt 1."""
    nodes = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        crowd.until(lambda: not waiting(nodes))  # no long polls left from an earlier test
        leavers = [_serve(crowd, node, name, version=version) for node in nodes for version in ("0.3.0", OURS)]
        crowd.until(lambda: waiting(nodes) == 6)
        stays = _serve(crowd, nodes[0], name)
        crowd.until(lambda: waiting(nodes) == 7)
        for program in leavers:
            end(program)
            crowd.forget(program)
        jobs = [{"number": number} for number in range(5)]
        producer = crowd.start("0.3.0", "queue_send.py", nodes[1], name, "async", json.dumps(jobs), "{}")
        outcomes = producer.finish(within_seconds=AT_ONCE_SECONDS)["outcomes"]
        assert [(one["result"]["by"], one["result"]["attempt"]) for one in outcomes] == [(stays.program.pid, 1)] * 5
        crowd.terminate()


@pytest.mark.parametrize("version", ["0.3.0", OURS])
def test_worker_finishes_its_jobs_on_sigterm(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, version: str
) -> None:
    first, second, _ = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _serve(crowd, first, name, version=version, concurrency=3)
        jobs = [{"number": number, "until": [str(may_end)]} for number in range(5)]
        producer = crowd.start("0.3.0", "queue_send.py", second, name, "send", json.dumps(jobs), "{}")
        crowd.until(lambda: len(said([worker], "began")) == 3)
        worker.program.send(signal.SIGTERM)
        heir = _serve(crowd, second, name)
        crowd.until(lambda: said([heir], "began"))
        may_end.touch()
        worker.finish()
        outcomes = producer.finish()["outcomes"]
        assert [one["result"]["attempt"] for one in outcomes] == [1] * 5
        assert [one["result"]["by"] for one in outcomes[:3]] == [worker.program.pid] * 3
        crowd.terminate()
