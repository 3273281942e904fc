"""Queues with the released client 0.3.0: several producers and workers, spread over all nodes."""

import json
from datetime import datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.concurrency import peak_units
from tests.clients.held_units import all_holds
from tests.clients.jobs import by_key, lives, require_result, require_sound, require_told_truly, said
from tests.clients.lookups import events, named, process_of, row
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


@pytest.mark.parametrize("versions", [("0.3.0", OURS), (OURS, "0.3.0")], ids=" and ".join)
def test_released_and_current_sdk_share_jobs(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, versions: tuple[str, ...]
) -> None:
    """Producers and workers that use the released client and this SDK share one queue."""
    one, other = versions
    jobs = [{"number": number, "ms": 10} for number in range(30)]
    nodes = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        workers = [
            _worker(crowd, node, name, kind, version=version, concurrency=3)
            for node, version in zip(nodes, (one, other, one), strict=True)
            for kind in ("plain", "async")
        ]
        producers = [
            _producer(crowd, nodes[0], name, jobs, "send", version=one),
            _producer(crowd, nodes[1], name, jobs, "async", version=other),
            _producer(crowd, nodes[2], name, jobs[::5], "call", version=other),
        ]
        first, second, third = [_outcomes(program) for program in producers]
        crowd.terminate()
    assert first == second
    assert third == first[::5]
    assert [one["result"]["number"] for one in first] == list(range(30))
    assert {one["result"]["text"] for one in first} == {"größe ✓"}
    began = said(workers, "began")
    assert len({line["by"] for line in began}) > 2, "inconclusive: too few workers took part"
    found = lives(shared_space, nodes[1], name)
    assert len(began) == len(found) == 30
    require_sound(found)
    require_told_truly(found, workers)
    keyed = by_key(found)
    keys = {line["began"]: line["key"] for line in began}
    for one in first:
        require_result(keyed[keys[one["result"]["number"]]], one["result"])


@pytest.mark.parametrize("kind", ["plain", "async"])
def test_failing_job_is_retried_up_to_its_attempt_limit(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, kind: str
) -> None:
    jobs = [{"number": number, "good": good} for number, good in enumerate((1, 2, 3, 4, 99))]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        workers = [_worker(crowd, node, name, kind, attempts=3) for node in shared_cluster.nodes]
        producer = _producer(crowd, shared_cluster.nodes[0], name, jobs)
        outcomes = _outcomes(producer)
        crowd.terminate()
    assert [one["result"]["attempt"] for one in outcomes[:3]] == [1, 2, 3]
    for one, job_id in zip(outcomes[3:], producer.seen()[0]["sent"][3:], strict=True):
        text = "ValueError: try 3 is bad ✗"
        assert one == {"failed": text, "reason": f"handler_error: {text}", "job": job_id}
    assert sorted((line["began"], line["attempt"]) for line in said(workers, "began")) == [
        (number, attempt) for number, job in enumerate(jobs) for attempt in range(1, min(job["good"], 3) + 1)
    ]
    found = lives(shared_space, shared_cluster.nodes[2], name)
    require_sound(found)
    require_told_truly(found, workers)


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
    """Covers slots, quota units and budgets, declared by the workers or by individual jobs."""
    nodes = shared_cluster.nodes
    pool, quota, budget = (f"{kind} of {name}" for kind in ("pool", "quota", "budget"))
    shared_space.do(nodes[0], "POST", "/permits", {"name": pool, "units": 3})
    shared_space.do(nodes[0], "POST", "/allowances", {"name": quota, "unitsLimit": 10, "windowSeconds": 1})
    money = {"name": budget, "currency": "USD", "scale": 2, "limitMinor": "1000"}
    shared_space.do(nodes[0], "POST", "/budgets", money)
    needs = {"slots": pool, "limit": quota, "budget": {"name": budget, "reserve": "0.30"}}
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        jobs = [{"number": number, "ms": 250, "cost": "0.20", "good": 1 + (number % 7 == 3)} for number in range(24)]
        before = _producer(crowd, nodes[0], name, jobs[:8])
        before.wait_for("sent")
        workers = [
            _worker(crowd, node, name, kind, concurrency=4, **needs) for node in nodes for kind in ("plain", "async")
        ]
        after = _producer(crowd, nodes[1], name, jobs[8:16])
        with_needs = _producer(crowd, nodes[2], name, jobs[16:], **needs)
        outcomes = [one for program in (before, after, with_needs) for one in _outcomes(program)]
        crowd.terminate()
    assert [one["result"]["number"] for one in outcomes] == list(range(24))
    assert peak_units(all_holds(workers)) == 3, "the limit must be reached but never exceeded"
    attempts = len(said(workers, "began"))
    assert attempts == 24 + 3
    taken = events(shared_space, nodes[1], "allowance.consumed", quota)
    assert len(taken) == attempts, "one unit for each attempt"
    books = Ledger(row(shared_space, nodes[2], "budgets", budget)["id"]).read(events(shared_space, nodes[2], "budget."))
    assert (books.spent, books.reserved) == (24 * 20, 0), "failed attempts must not be charged"
    found = row(shared_space, nodes[0], "permits", pool)
    assert (found["unitsInUse"], found["waiting"]) == (0, 0)
    require_sound(lives(shared_space, nodes[0], name))


def test_a_job_keeps_what_it_needs_for_as_long_as_it_takes(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """The worker's renewals also cover the slot, so no other client gets it before the job ends."""
    first, second, third = shared_cluster.nodes
    shared_space.do(first, "POST", "/permits", {"name": name, "units": 1})
    may_end = tmp_path / "may end"
    jobs = [{"number": number, "until": [str(may_end)]} for number in range(2)]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        workers = [_worker(crowd, node, name, slots=name, lease="5s") for node in (first, second)]
        producer = _producer(crowd, third, name, jobs)
        crowd.until(lambda: said(workers, "began"))
        expiries = set()

        def renewed_beyond_its_lease() -> bool:
            (grant,) = row(shared_space, third, "permits", name)["grants"]
            expiries.add(datetime.fromisoformat(grant["leaseExpiresAt"]))
            return max(expiries) - min(expiries) > timedelta(seconds=5)

        crowd.until(renewed_beyond_its_lease)
        assert len(said(workers, "began")) == 1
        may_end.touch()
        assert [one["result"]["attempt"] for one in _outcomes(producer)] == [1, 1]
        crowd.terminate()
    assert peak_units(all_holds(workers)) == 1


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


def test_the_status_of_a_run_shows_who_works_on_its_jobs(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    shared_space.do(first, "POST", "/permits", {"name": name, "units": 2})
    scope_id = shared_space.do(first, "PUT", f"/runs/{named(name)}", {})["id"]
    may_end = tmp_path / "may end"
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        worker = _worker(crowd, first, name, concurrency=5, slots=name)
        jobs = [{"number": number, "until": [str(may_end)]} for number in range(3)]
        producer = _producer(crowd, second, name, jobs)
        watcher = crowd.start("0.3.0", "status_on_and_on.py", third, name)

        def workers() -> list[tuple[int, int]]:
            told = [line["status"]["workers"] for line in said([watcher], "status")][-1:]
            return [(process_of(holder), number) for holder, number, _ in told[0]] if told else []

        crowd.until(lambda: workers() == [(worker.program.pid, 4)])  # two jobs, and a slot for each
        counted = shared_space.do(second, "GET", f"/ops/runs/{scope_id}")["tasks"]
        assert (counted["PENDING"], counted["RUNNING"]) == (1, 2)
        (waits,) = [
            task["id"]
            for task in shared_space.do(third, "GET", f"/tasks?scopeId={scope_id}")["tasks"]
            if task["state"] == "PENDING"
        ]
        assert name in str(shared_space.do(first, "GET", f"/ops/explain/{waits}")["reasons"]), (
            "the resource that the job waits for"
        )
        may_end.touch()
        assert len(_outcomes(producer)) == 3
        crowd.until(lambda: workers() == [])
        crowd.kill(watcher)
        crowd.terminate()
    counted = shared_space.do(second, "GET", f"/ops/runs/{scope_id}")["tasks"]
    assert (counted["SUCCEEDED"], counted["PENDING"], counted["RUNNING"]) == (3, 0, 0)
