"""Pools with the released clients: `slots` in 0.3.0, and the pool calls in 0.1.1 and 0.2.0."""

from itertools import count
from pathlib import Path
from typing import Any

import pytest

from chaos.harness.cluster import Cluster, Space
from chaos.harness.concurrency import peak_units
from tests.clients.held_units import LEASE_NS, holds
from tests.clients.lookups import process_of, row
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.clients.worker_group import WorkerGroup

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"pools {next(_names)}"


def test_slots_work_as_decorator_block_and_async_block(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    node = shared_cluster.nodes[0]
    with ClientProgram("0.3.0", "slots_many.py", shared_space, node, tmp_path, 2, 4, 3, RUNSTATE_RUN=run) as program:
        assert program.finish()["done"] == 6
    assert peak_units(holds(program)) == 3
    found = row(shared_space, node, "permits", "größe/1 %")
    assert (found["unitsInUse"], found["waiting"], found["grants"]) == (0, 0, [])


def test_paused_holder_loses_its_slot_to_a_waiter(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:

        def grant() -> dict[str, Any]:
            (only,) = row(shared_space, third, "permits", run)["grants"]
            return only

        sleeper = crowd.start("0.3.0", "slots_hold.py", first, run, 1)
        sleeper.wait_for("took")
        crowd.until_changed(lambda: grant()["leaseExpiresAt"])
        sleeper.program.pause()
        heir = crowd.start("0.3.0", "slots_hold.py", second, run, 1)
        heir.wait_for("took")
        assert holds(heir)[0].acquired_ns >= sleeper.wait_for("asked") + LEASE_NS
        sleeper.program.resume()
        assert sleeper.finish()["lost"] == "LEASE_LOST"
        # Its late release does not affect the unit that another worker now holds.
        assert process_of(grant()["holder"]) == heir.program.pid
        crowd.terminate()


def test_slots_errors(shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str) -> None:
    node = shared_cluster.nodes[1]
    with ClientProgram("0.3.0", "slots_ends.py", shared_space, node, tmp_path, RUNSTATE_RUN=run) as program:
        seen = program.finish()
    assert seen == {
        "unknown": "NOT_FOUND",
        "first": "fine",
        "differing": "ConflictError",
        "too many": "VALIDATION_FAILED",
        "second": "fine",
        "timeout": "TimeoutError",
        "after it": "fine",
        "waits": True,
        "stopped": "StoppedError",
    }
    # No abandoned waiter remains in the wait queue, and no unit is held.
    found = row(shared_space, node, "permits", "ends")
    assert (found["waiting"], found["unitsInUse"], found["unitsAvailable"]) == (0, 0, 2)


@pytest.mark.parametrize("version", ["0.1.1", "0.2.0", OURS])
def test_pool_lifecycle(shared_cluster: Cluster, tmp_path: Path, version: str) -> None:
    first, second, _ = shared_cluster.nodes
    space = shared_cluster.space(version, permissions=("work", "resource_config", "read"))
    with ClientProgram(version, "pool_life.py", space, first, tmp_path, first.url, second.url) as program:
        seen = program.finish()
    assert seen == {
        "same": True,
        "differs": "CONFLICT",
        "status": [3, 2, 1, 0],
        "grants": [["a", 2]],
        "shown": False,
        "full": "capacity-unavailable",
        "left": "acquired",
        "renewed": True,
        "timeout": "WAIT_TIMEOUT",
        "stale": "STALE_CLAIM",
        "lost": False,
        "run": "ran",
        "in the end": [0, []],
        "too many": "VALIDATION_FAILED",
        "unknown": "NOT_FOUND",
        "stopped": "SCOPE_CANCELLED",
    }
