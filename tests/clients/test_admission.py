"""Admission with the released clients 0.1.1 and 0.2.0: a task starts only when all of its resources are available.

Limits are measured at the workers (see `held_units`). A task counts against its work limit from its first start to its
end, across retries and worker crashes.
"""

import json
from collections.abc import Iterable
from datetime import datetime
from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster
from chaos.harness.concurrency import Hold, peak_units
from runstate_statemachine.schema.types import time_ms
from tests.clients.held_units import all_holds, holds
from tests.clients.jobs import lives, require_sound, require_told_truly, said
from tests.clients.lookups import events, row
from tests.clients.program import ClientProgram
from tests.clients.worker_group import WorkerGroup

BROWSERS, OUTSTANDING, UNITS, WINDOW_SECONDS = 2, 3, 3, 2
LEASE_SECONDS = 5

_names = count()


@pytest.fixture
def name() -> str:
    return f"pages/ü {next(_names)}"


def _outstanding(programs: Iterable[ClientProgram]) -> list[Hold]:
    """Return the intervals during which each task was definitely started and unfinished."""
    of_task: dict[str, list[Hold]] = {}
    for program in programs:
        numbers = [line["hold"].partition("/")[0] for line in program.seen() if "took" in line]
        for task, hold in zip(numbers, holds(program), strict=True):
            of_task.setdefault(task, []).append(hold)
    return [
        Hold(min(hold.acquired_ns for hold in some), max(hold.released_ns for hold in some), 1)
        for some in of_task.values()
    ]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
def test_no_cap_is_exceeded_and_every_page_is_done(
    shared_cluster: Cluster, tmp_path: Path, version: str, name: str
) -> None:
    nodes = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    space.do(nodes[0], "POST", "/mailboxes", {"name": name, "mode": "WORK"})
    space.do(nodes[1], "POST", "/permits", {"name": "browser", "units": BROWSERS})
    quota = {"name": "search-api", "unitsLimit": UNITS, "windowSeconds": WINDOW_SECONDS}
    space.do(nodes[2], "POST", "/allowances", quota)
    run = space.do(nodes[0], "POST", "/scopes", {})["id"]
    limit = {"name": "pipeline", "scopeId": run, "maxOutstanding": OUTSTANDING}
    space.do(nodes[1], "POST", "/work-limits", limit)
    needs = {
        "requirements": {
            "pools": [{"name": "browser", "units": 1}],
            "quotas": [{"name": "search-api", "units": 1}],
        },
        "work_limit": "pipeline",
    }
    # Some tasks are retried. A retry acquires all resources again, but keeps its work limit slot.
    jobs = [{"number": number, "ms": 300, "good": 1 + (number % 4 == 1)} for number in range(10)]
    jobs[2]["until"] = [str(tmp_path / "may end")]
    with WorkerGroup(space, tmp_path) as crowd:
        wait_ms = 20_000 if version == "0.2.0" else 0
        workers = [
            crowd.start(version, "admit_on_and_on.py", node, name, run, LEASE_SECONDS, wait_ms) for node in nodes * 2
        ]
        producer = crowd.start(version, "admit_submit.py", nodes[2], name, run, json.dumps(jobs), json.dumps(needs))
        crowd.until(lambda: any(line["began"] == 2 for line in said(workers, "began")))
        (deadly,) = [line["by"] for line in said(workers, "began") if line["began"] == 2]
        (dead,) = [program for program in workers if program.program.pid == deadly]
        crowd.kill(dead)
        (tmp_path / "may end").touch()
        results = producer.finish()["results"]
        space.do(nodes[0], "POST", f"/scopes/{run}/complete")
        assert all("served" in program.finish() for program in workers if program is not dead)
    assert [(one["state"], one["outcome"]["number"]) for one in results] == [
        ("SUCCEEDED", job["number"]) for job in jobs
    ]
    assert [one["outcome"]["attempt"] for one in results] == [2 if job["number"] == 2 else job["good"] for job in jobs]
    found = lives(space, nodes[1], name)
    require_sound(found)
    require_told_truly(found, workers, [dead])

    lease_ns = LEASE_SECONDS * 1_000_000_000
    assert peak_units(all_holds(workers, lease_ns)) == BROWSERS, "the limit must be reached but never exceeded"
    assert peak_units(_outstanding(workers)) <= OUTSTANDING
    starts = [event for life in found.values() for event in life if event["type"] == "task.started"]
    taken = [
        (time_ms(datetime.fromisoformat(event["createdAt"])), event["payload"]["units"])
        for event in events(space, nodes[2], "allowance.consumed")
    ]
    assert [units for _, units in taken] == [1] * len(starts)
    windows = [at_ms // (WINDOW_SECONDS * 1_000) for at_ms, _ in taken]
    assert max(windows.count(window) for window in windows) <= UNITS
    lines = said(workers, "took")
    lasted_ns = max(line["took"] for line in lines) - min(line["asked"] for line in lines)
    assert len(lines) <= UNITS * (2 + lasted_ns // (WINDOW_SECONDS * 1_000_000_000)), "measured with the workers' clock"
    found_row = row(space, nodes[0], "permits", "browser")
    assert (found_row["unitsInUse"], found_row["waiting"]) == (0, 0)


def test_a_work_limit_counts_what_is_retried(shared_cluster: Cluster, tmp_path: Path, name: str) -> None:
    """A started task keeps its slot until it ends, even between deliveries."""
    nodes = shared_cluster.nodes
    space = shared_cluster.space(name, permissions=("work", "resource_config", "read"))
    space.do(nodes[0], "POST", "/mailboxes", {"name": name})
    run = space.do(nodes[0], "POST", "/scopes", {})["id"]
    limit = {"name": "pipeline", "scopeId": run, "maxOutstanding": OUTSTANDING}
    space.do(nodes[1], "POST", "/work-limits", limit)
    jobs = [{"number": number, "ms": 20, "good": 4} for number in range(12)]
    with WorkerGroup(space, tmp_path) as crowd:
        workers = [crowd.start("0.2.0", "admit_on_and_on.py", node, name, run, 30, 1_000) for node in nodes * 2]
        producer = crowd.start(
            "0.2.0", "admit_submit.py", nodes[2], name, run, json.dumps(jobs), json.dumps({"work_limit": "pipeline"})
        )
        assert {one["state"] for one in producer.finish()["results"]} == {"SUCCEEDED"}
        crowd.terminate()
    assert peak_units(_outstanding(workers)) == OUTSTANDING, "the limit must be reached but never exceeded"
    assert len(said(workers, "began")) == 4 * 12
    (shown,) = space.do(nodes[1], "GET", "/work-limits")["workLimits"]
    assert shown["outstanding"] == 0
    require_sound(lives(space, nodes[1], name))
