"""Queues with the released client 0.3.0."""

import json
import signal
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.concurrency import peak_units
from tests.clients.held_units import holds
from tests.clients.jobs import said
from tests.clients.lookups import events, named, row, waiting
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.clients.worker_group import WorkerGroup
from tests.statemachine.support.ledger import Ledger

_names = count()


@pytest.fixture
def name() -> str:
    """A unique name for a queue and a run in the shared space."""
    return f"queue/ü {next(_names)}"


def _worker(
    crowd: WorkerGroup, node: Node, name: str, kind: str = "plain", *, version: str = "0.3.0", **options: Any
) -> ClientProgram:
    program = crowd.start(version, "queue_serve.py", node, name, kind, json.dumps(options))
    program.wait_for("serves")
    return program


def _producer(
    crowd: WorkerGroup,
    node: Node,
    name: str,
    jobs: list[dict[str, Any]],
    way: str = "send",
    *,
    version: str = "0.3.0",
    **options: Any,
) -> ClientProgram:
    return crowd.start(version, "queue_send.py", node, name, way, json.dumps(jobs), json.dumps(options))


def _outcomes(program: ClientProgram) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = program.finish()["outcomes"]
    return found


@pytest.mark.parametrize(("one", "other"), [("0.3.0", OURS), (OURS, "0.3.0")])
def test_released_and_current_sdk_share_jobs(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, one: str, other: str
) -> None:
    jobs = [{"number": number} for number in range(3)]
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name, "async", version=one, concurrency=3)
        sender = _producer(crowd, second, name, jobs, "call", version=one)
        caller = _producer(crowd, third, name, jobs, "async", version=other)
        outcomes = _outcomes(sender)
        assert _outcomes(caller) == outcomes
        crowd.terminate()
    assert [(job["result"]["number"], job["result"]["text"]) for job in outcomes] == [(n, "größe ✓") for n in range(3)]
    assert sorted(line["began"] for line in said([worker], "began")) == [0, 1, 2]


def test_failing_job_is_retried_up_to_its_attempt_limit(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, _ = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name, attempts=3)
        producer = _producer(crowd, second, name, [{"number": good, "good": good} for good in (3, 4)])
        recovered, failed = _outcomes(producer)
        crowd.terminate()
    assert recovered["result"]["attempt"] == 3
    text = "ValueError: try 3 is bad ✗"
    assert failed == {"failed": text, "reason": f"handler_error: {text}", "job": producer.wait_for("sent")[1]}
    assert sorted(line["attempt"] for line in said([worker], "began")) == [1, 1, 2, 2, 3, 3]


def test_job_that_crashes_its_worker_exhausts_its_attempts(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, _ = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        _worker(crowd, first, name, lease="5s", attempts=1)
        (poison,) = _outcomes(_producer(crowd, second, name, [{"number": 1, "dies": 99}], attempts=1))
    assert (poison["failed"], poison["reason"]) == ("attempts_exhausted", "attempts_exhausted")


def test_worker_continues_after_its_tokens_become_stale(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """Cancelling a running job makes the server reject the worker's next completion, nack or renewal."""
    first, second, _ = shared_cluster.nodes
    shared_space.do(first, "POST", "/permits", {"name": name, "units": 1})
    jobs = [
        {"number": "renews", "until": [str(tmp_path / "never")]},
        {"number": "completes", "until": [str(tmp_path / "completes")]},
        {"number": "fails", "until": [str(tmp_path / "fails")], "good": 2},
        {"number": "next"},
    ]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name, lease="5s", slots=name)
        producer = _producer(crowd, second, name, jobs, slots=name)
        ids = producer.wait_for("sent")
        worker.wait_for("began")
        crowd.until_changed(lambda: row(shared_space, first, "permits", name)["grants"][0]["leaseExpiresAt"])
        for number, job in enumerate(jobs[:3]):
            crowd.until(lambda number=number: crowd.count("began") > number)
            shared_space.do(first, "POST", f"/tasks/{ids[number]}/cancel", {})
            (tmp_path / job["number"]).touch()
        *cancelled, last = _outcomes(producer)
        crowd.terminate()
    assert [one["reason"] for one in cancelled] == ["cancelled"] * 3
    assert last["result"]["by"] == worker.program.pid
    assert said([worker], "lost")[0] == {"lost": "renews", "attempt": 1, "reason": "LeaseLostError"}


def test_oversized_result_fails_without_a_retry(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, _ = shared_cluster.nodes
    jobs = [{"number": size, "bytes": size} for size in (65_536, 65_537, 200_000)]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name)
        fits, *others = _outcomes(_producer(crowd, second, name, jobs))
        crowd.terminate()
    assert fits == {"result": "x" * 65_534}
    assert {one["failed"] for one in others} == {f"{name} returned a result over 64 KB"}
    assert [line["attempt"] for line in said([worker], "began")] == [1, 1, 1], "the job must not be retried"


def test_jobs_with_the_same_key_are_deduplicated(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        # The job is sent before a worker exists. The first client to use the queue creates it.
        sent = [
            _producer(crowd, node, name, [{"number": "größe", "good": good}], keyed=True)
            for node, good in ((first, 1), (second, 2))
        ]
        ids = [program.wait_for("sent") for program in sent]
        worker = _worker(crowd, third, name, keyed=True)
        assert _outcomes(sent[0]) == _outcomes(sent[1])
        crowd.terminate()
    assert ids[0] == ids[1]
    (began,) = [line for line in said([worker], "began") if line["attempt"] == 1]
    assert began["key"] == f"{name}:größe"


def test_worker_with_conflicting_settings_is_rejected(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    shared_space.do(first, "POST", "/permits", {"name": f"pool of {name}", "units": 2})
    assert shared_space.do(first, "PUT", f"/mailboxes/by-name/{named(name)}", {})["maxAttempts"] == 5, "undeclared"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        wanted = {"attempts": 3, "slots": f"pool of {name}"}
        worker = _worker(crowd, first, name, **wanted)
        crowd.until(lambda: row(shared_space, third, "mailboxes", name)["maxAttempts"] == 3)
        differing = [
            ("maxAttempts", "CONFLICT", {**wanted, "attempts": 4}),
            ("requirements", "CONFLICT", {**wanted, "slots": {"name": wanted["slots"], "units": 2}}),
            ("unheard", "NOT_FOUND", {**wanted, "slots": "unheard"}),
        ]
        for what, code, options in differing:
            refused = _worker(crowd, second, name, **options).finish()
            assert refused["refused"] == code
            assert what in refused["message"]
        # The queue is unchanged for clients with matching settings.
        assert _outcomes(_producer(crowd, third, name, [{"number": 1}]))[0]["result"]["by"] == worker.program.pid
        crowd.terminate()


def test_jobs_acquire_and_release_their_resources(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """Covers slots, quota units and budgets, declared by the worker or by individual jobs."""
    first, second, _ = shared_cluster.nodes
    shared_space.do(first, "POST", "/permits", {"name": name, "units": 1})
    shared_space.do(first, "POST", "/allowances", {"name": name, "unitsLimit": 10, "windowSeconds": 60})
    money = {"name": name, "currency": "USD", "scale": 2, "limitMinor": "1000"}
    budget = shared_space.do(first, "POST", "/budgets", money)["id"]
    needs = {"slots": name, "limit": name, "budget": {"name": name, "reserve": "0.30"}}
    jobs = [{"number": number, "ms": 50, "cost": "0.20", "good": 1 + number % 2} for number in range(4)]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        before = _producer(crowd, second, name, jobs[:2])
        before.wait_for("sent")
        worker = _worker(crowd, first, name, concurrency=4, **needs)
        outcomes = _outcomes(before) + _outcomes(_producer(crowd, second, name, jobs[2:], **needs))
        crowd.terminate()
    assert [one["result"]["number"] for one in outcomes] == list(range(4))
    assert peak_units(holds(worker)) == 1
    assert len(events(shared_space, first, "allowance.consumed", name)) == 6, "one unit for each attempt"
    books = Ledger(budget).read(events(shared_space, first, "budget."))
    assert (books.spent, books.reserved) == (4 * 20, 0), "failed attempts must not be charged"
    assert row(shared_space, first, "permits", name)["unitsInUse"] == 0


def test_job_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str) -> None:
    node = shared_cluster.nodes[1]
    with ClientProgram("0.3.0", "queue_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN=name) as program:
        seen = program.finish()
    assert seen == {
        "too large": "ResultTooLargeError",
        "too long": "TimeoutError",
        "unchanged": True,
        "cancelled": ["job JOB was cancelled", "nobody wants it ✗"],
        "cancelled without a word": ["job JOB was cancelled", "cancelled"],
        "expired": ["job JOB passed its deadline", "deadline"],
        "waits": True,
        "stopped": "StoppedError",
        "after it": "StoppedError",
    }


def test_idle_worker_exits_when_its_run_ends(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, _ = shared_cluster.nodes
    scope = shared_space.do(first, "PUT", f"/runs/{named(name)}", {})["id"]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        crowd.until(lambda: not waiting([second]))  # no long polls left from an earlier test
        worker = _worker(crowd, second, name)
        crowd.until(lambda: waiting([second]))
        shared_space.do(first, "POST", f"/scopes/{scope}/cancel")
        assert "served" in worker.finish()


def test_running_job_is_recorded_after_its_run_ends(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name)
        jobs = [{"number": number, "until": [str(may_end)], "persists": True} for number in range(2)]
        producer = _producer(crowd, second, name, jobs)
        producer.wait_for("sent")
        worker.wait_for("began")
        scope = shared_space.do(third, "PUT", f"/runs/{named(name)}", {})["id"]
        shared_space.do(third, "POST", f"/scopes/{scope}/complete")
        pending = shared_space.do(second, "GET", f"/tasks/{producer.seen()[0]['sent'][1]}")
        assert (pending["state"], pending["outcomeReason"]) == ("CANCELLED", "scope_cancelled")
        may_end.touch()
        assert "served" in worker.finish()
        assert {"error": "StoppedError"} in producer.finish()["outcomes"]
        recorded = shared_space.do(third, "GET", f"/tasks/{producer.seen()[0]['sent'][0]}")
        assert (recorded["state"], recorded["outcome"]["by"]) == ("SUCCEEDED", worker.program.pid)


@pytest.mark.parametrize("version", ["0.3.0", OURS])
def test_worker_finishes_its_jobs_on_sigterm(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, version: str
) -> None:
    first, second, _ = shared_cluster.nodes
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name, version=version, concurrency=3)
        jobs = [{"number": number, "until": [str(may_end)]} for number in range(5)]
        producer = _producer(crowd, second, name, jobs)
        crowd.until(lambda: len(said([worker], "began")) == 3)
        worker.program.send(signal.SIGTERM)
        heir = _worker(crowd, second, name)
        crowd.until(lambda: said([heir], "began"))
        may_end.touch()
        worker.finish()
        outcomes = producer.finish()["outcomes"]
        assert [one["result"]["attempt"] for one in outcomes] == [1] * 5
        assert [one["result"]["by"] for one in outcomes[:3]] == [worker.program.pid] * 3
        crowd.terminate()
