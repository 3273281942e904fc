"""`gather` in the released client 0.3.0: returning once enough jobs finish, and the effect on the other jobs."""

import json
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from tests.clients.jobs import ENDS, Lives, lives, require_sound, said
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


def _gather(crowd: WorkerGroup, node: Node, name: str, jobs: list[dict[str, Any]], **want: Any) -> ClientProgram:
    return crowd.start("0.3.0", "queue_gather.py", node, name, json.dumps(jobs), json.dumps(want))


def _ends(found: Lives) -> list[tuple[str, str]]:
    """Return the final state and reason of each task, in submission order."""
    ends = [life[-1] for life in found.values()]
    assert all(event["type"] in ENDS for event in ends), ends
    return [(event["type"].partition(".")[2], event["payload"].get("reason", "")) for event in ends]


@pytest.mark.parametrize("plain", [True, False], ids=["blocking", "async"])
def test_gather_returns_the_needed_results(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str, plain: bool
) -> None:
    """Gather all results, the first one, or a number of accepted ones, with failing and surplus jobs."""
    first, second, third = shared_cluster.nodes
    jobs = [{"number": number, "ms": 10} for number in range(6)]
    failing = [{**job, "good": 99} if job["number"] in (1, 4) else job for job in jobs]
    same = [jobs[0], jobs[1], jobs[0]]
    cases: list[tuple[list[dict[str, Any]], dict[str, Any], Any]] = [
        (jobs, {}, {"gathered": [0, 1, 2, 3, 4, 5]}),
        (failing, {}, {"gathered": [0, 2, 3, 5]}),
        (failing, {"need": 4}, {"gathered": [0, 2, 3, 5]}),
        (same, {}, {"gathered": [0, 0, 1]}),
        (jobs, {"need": 2, "accept": [3, 5]}, {"gathered": [3, 5]}),
        (jobs, {"need": 1, "accept": [4]}, {"gathered": [4]}),
        (jobs, {"accept": [1, 2]}, {"gathered": [1, 2]}),
        (jobs, {"need": 3, "accept": [1, 2]}, {"too many results were rejected", "not enough results were accepted"}),
        (failing, {"need": 5}, {"handler_error: ValueError: try 2 is bad ✗"}),
    ]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        for node, kind in ((first, "plain"), (second, "async")):
            _worker(crowd, node, name, kind, attempts=2)
        programs = [_gather(crowd, third, name, items, plain=plain, **want) for items, want, _ in cases]
        for program, (_, _, expected) in zip(programs, cases, strict=True):
            seen = program.finish()
            if isinstance(expected, set):
                assert seen["reason"] in expected, seen
            else:
                assert sorted(seen["gathered"]) == expected["gathered"], (seen, expected)
        crowd.terminate()
    found = lives(shared_space, first, name)
    require_sound(found)
    for kind, reason in _ends(found):
        expected_reason = {"succeeded": "", "failed": "handler_error: ValueError: try 2 is bad ✗"}
        if kind == "cancelled":
            assert reason in ("group_finalized", "scope_cancelled")
        else:
            assert reason == expected_reason[kind]
    decided = _decisions(shared_space, second, found)
    # A caller returns once it has enough results, so its run may end before it reports the last acceptance. Of the
    # three groups decided this way, the two that need several results may therefore fail.
    unheard = decided["FAILED", "scope_cancelled"] - 1  # a duplicate job is one member, but two were expected
    assert unheard in (0, 1, 2)
    assert decided == Counter(
        {
            ("SUCCEEDED", "all_terminal"): 3,
            ("SUCCEEDED", "accepted"): 3 - unheard,
            ("FAILED", "unreachable"): 2,
            ("FAILED", "scope_cancelled"): 1 + unheard,
        }
    )


def _decisions(space: Space, node: Node, found: Lives) -> Counter[tuple[str, str]]:
    """Count the outcomes and reasons of these tasks' groups. Each group must be decided exactly once."""
    scopes = {life[0]["scopeId"] for life in found.values()}
    told = [event for event in events(space, node, "group.finalized") if event["scopeId"] in scopes]
    assert {event["scopeId"] for event in told} == scopes, "a group was never decided"
    assert len(told) == len(scopes), "a group was decided twice"
    return Counter((event["payload"]["outcome"], event["payload"]["reason"]) for event in told)


def test_the_workers_of_what_is_left_over_serve_on(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    first, second, third = shared_cluster.nodes
    never = str(tmp_path / "never")
    jobs = [{"number": "quick"}, *({"number": number, "until": [never]} for number in range(6))]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        workers = [
            _worker(crowd, node, name, kind, concurrency=2) for node, kind in ((first, "plain"), (second, "async"))
        ]
        assert _gather(crowd, third, name, jobs, need=1).finish() == {"gathered": ["quick"]}
        # Both workers learn that their job was cancelled, and both are available for the next one.
        crowd.until(lambda: len(said(workers, "lost")) == len(said(workers, "began")) - 1)
        assert {line["reason"] for line in said(workers, "lost")} == {"LeaseLostError"}
        after = [{"number": number, "ms": 200} for number in range(10, 18)]
        assert sorted(_gather(crowd, third, name, after).finish()["gathered"]) == list(range(10, 18))
        assert {
            line["by"] for line in said(workers, "began") if line["began"] == 10 or line["began"] in range(11, 18)
        } == {worker.program.pid for worker in workers}
        # A running job ends when its lease expires, and is not redelivered.
        crowd.until(lambda: all(life[-1]["type"] in ENDS for life in lives(shared_space, first, name).values()))
        crowd.terminate()
    found = lives(shared_space, first, name)
    require_sound(found)
    assert _ends(found)[:7] == [("succeeded", ""), *[("cancelled", "group_finalized")] * 6]
    assert {line["attempt"] for line in said(workers, "began")} == {1}


def test_a_gather_that_takes_too_long_leaves_nothing_behind(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    """A timeout cancels both queued and running jobs, and the caller gets TimeoutError."""
    first, second, third = shared_cluster.nodes
    never = str(tmp_path / "never")
    jobs = [{"number": number, "until": [never]} for number in range(4)]
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        assert _gather(crowd, second, name, jobs, timeout=0.5).finish() == {"error": "TimeoutError"}
        assert _ends(lives(shared_space, first, name)) == [("cancelled", "scope_cancelled")] * 4
        worker = _worker(crowd, first, name)
        assert _gather(crowd, third, name, [{"number": "first"}]).finish() == {"gathered": ["first"]}  # worker is up
        late = _gather(crowd, second, name, jobs, timeout=3)
        assert late.finish() == {"error": "TimeoutError"}
        worker.wait_for("lost")
        assert _gather(crowd, third, name, [{"number": "next"}]).finish() == {"gathered": ["next"]}
        crowd.until(lambda: all(life[-1]["type"] in ENDS for life in lives(shared_space, first, name).values()))
        crowd.terminate()
    late_ends = [("cancelled", "scope_cancelled")] * 4
    assert _ends(lives(shared_space, third, name))[4:] == [("succeeded", ""), *late_ends, ("succeeded", "")]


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


@pytest.mark.timeout(600)
def test_a_leaders_death_is_no_event_for_those_who_gather(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, name: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=name) as crowd:
        for node in shared_cluster.followers():
            for kind in ("plain", "async"):
                _worker(crowd, node, name, kind, concurrency=3)
        gatherers = [
            crowd.start("0.3.0", "gather_on_and_on.py", node, name, f"by {node.id}")
            for node in shared_cluster.followers()
        ]
        crowd.over_a_leaders_death(lambda: crowd.count("gathered"), 6)
        for program in gatherers:
            program.program.terminate(within_seconds=40)
        assert all(program.seen()[-1] == {"over": True} for program in gatherers)
        crowd.until(
            lambda: all(
                life[-1]["type"] in ENDS for life in lives(shared_space, shared_cluster.nodes[0], name).values()
            )
        )
        crowd.terminate()
    require_sound(lives(shared_space, shared_cluster.nodes[0], name))
