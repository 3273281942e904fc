"""Pools with the released clients: `slots` in 0.3.0, and the pool calls in 0.1.1 and 0.2.0.

The units held at once, measured at the workers (see `held_units`), must never exceed the capacity.
"""

from itertools import count
from pathlib import Path

import pytest

from chaos.harness.cluster import Cluster, Node, Space
from chaos.harness.concurrency import peak_units
from chaos.harness.waiting import eventually
from tests.clients.held_units import LEASE_NS, all_holds, holds
from tests.clients.lookups import events, process_of, row
from tests.clients.program import ClientProgram
from tests.clients.released import OURS
from tests.clients.worker_group import WorkerGroup

_names = count()


@pytest.fixture
def run() -> str:
    """A new run in the shared space."""
    return f"pools {next(_names)}"


@pytest.fixture
def pool() -> str:
    """A new pool in the shared space."""
    return f"pool {next(_names)}"


def _kept(crowd: WorkerGroup, node: Node, pool: str, slots: int) -> ClientProgram:
    """Start a worker that holds one unit until it is stopped or loses the lease."""
    return crowd.start("0.3.0", "slots_hold.py", node, pool, slots)


def _worker(crowd: WorkerGroup, version: str, node: Node, pool: str, slots: int, units: int = 1) -> ClientProgram:
    """Start a worker that repeatedly acquires and releases units."""
    if version == "0.3.0":
        return crowd.start(version, "slots_on_and_on.py", node, pool, slots)
    return crowd.start(version, "pool_on_and_on.py", node, pool, slots, units, 0)


# ---------------------------------------------------------------------- capacity


def test_slots_are_shared_by_processes_at_all_nodes(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        # The short holds need not overlap, so one unit stays held until a worker has the other three.
        keeper = _kept(crowd, shared_cluster.nodes[0], "größe/1 %", 4)
        keeper.wait_for("took")
        workers = [
            crowd.start("0.3.0", "slots_many.py", node, 2, 4, units)
            for node in shared_cluster.nodes
            for units in (1, 3)
        ]
        crowd.until(lambda: any(line.get("units") == 3 for worker in workers for line in worker.seen()))
        assert keeper.program.terminate() == 0
        assert [worker.finish()["done"] for worker in workers] == [6] * 6
    assert peak_units(all_holds(crowd.programs)) == 4, "the capacity must be reached but never exceeded"
    found = row(shared_space, shared_cluster.nodes[0], "permits", "größe/1 %")
    assert (found["unitsInUse"], found["waiting"], found["grants"]) == (0, 0, [])
    assert not events(shared_space, shared_cluster.nodes[1], "grant.lapsed", "größe/1 %")


def test_workers_of_all_releases_share_a_pool(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, pool: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        holders = [
            crowd.start(version, "pool_on_and_on.py", node, pool, 3, units, 6)
            for version, node in zip(("0.1.1", "0.2.0"), shared_cluster.nodes, strict=False)
            for units in (1, 2)
        ]
        slots = [_worker(crowd, "0.3.0", shared_cluster.nodes[2], pool, 3) for _ in range(2)]
        # Clients that poll do not overtake those in the wait queue, and get their units afterwards.
        crowd.until(lambda: all(len(holds(program)) >= 6 for program in slots))
        assert [program.program.terminate() for program in slots] == [0, 0]
        assert all(program.finish()["done"] for program in holders)
    assert peak_units(all_holds(crowd.programs)) == 3


@pytest.mark.timeout(600)
def test_deaths_of_a_leader_and_a_worker_break_no_ceiling_and_lose_no_slot(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, pool: str
) -> None:
    leader = shared_cluster.leader()
    first, second = shared_cluster.followers()
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        keeper = _kept(crowd, first, pool, 3)
        keeper.wait_for("took", within_seconds=40)
        for version, node in (("0.1.1", first), ("0.2.0", second), *[("0.3.0", node) for node in (first, second)] * 2):
            _worker(crowd, version, node, pool, 3)
        dying = _worker(crowd, "0.3.0", second, pool, 3)
        dying.wait_for("took", within_seconds=40)
        crowd.kill(dying)
        crowd.over_a_leaders_death(lambda: crowd.count("took"), 15)
        # One slot was renewed throughout. Its holder releases it, and it never expires.
        crowd.terminate()
        assert "gave" in keeper.seen()[-1]
    found = all_holds(crowd.programs)
    assert peak_units(found) == 3
    eventually(
        lambda: row(shared_space, leader, "permits", pool)["unitsInUse"] == 0, within_seconds=15, what="all given back"
    )
    lapsed = events(shared_space, leader, "grant.lapsed", pool)
    assert {process_of(event["payload"]["holder"]) for event in lapsed} <= {dying.program.pid}
    untold = len(events(shared_space, leader, "grant.acquired", pool)) - len(found)
    assert untold in (0, 1), "only the crashed worker may have an unreported grant"
    assert untold <= len(lapsed) <= 1


# ---------------------------------------------------------------------- worker crashes


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", ["0.2.0", "0.3.0"])  # 0.1.1 has the pool module of 0.2.0
def test_a_killed_workers_units_come_back_when_its_lease_has_run_out(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, pool: str, version: str
) -> None:
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        workers = [_worker(crowd, version, node, pool, 2) for node in shared_cluster.nodes]
        dying = _worker(crowd, version, shared_cluster.nodes[0], pool, 2)

        def holds_one() -> bool:
            """Pause the worker at a moment when it holds a unit, which it then cannot release."""
            dying.program.pause()
            if dying.seen() and "took" in dying.seen()[-1]:
                return True
            dying.program.resume()
            return False

        eventually(holds_one, within_seconds=30, what=dying.program.log_tail)
        crowd.kill(dying)
        last = holds(dying)[-1]
        crowd.until(lambda: peak_units(hold for hold in all_holds(workers) if hold.acquired_ns > last.acquired_ns) == 2)
        crowd.terminate()
    assert peak_units(all_holds(crowd.programs)) == 2
    assert len(events(shared_space, shared_cluster.nodes[0], "grant.lapsed", pool)) == 1


@pytest.mark.timeout(600)
def test_a_place_in_line_whose_worker_was_killed_passes_on(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, pool: str
) -> None:
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:

        def in_line(waiting: int) -> None:
            crowd.until(lambda: row(shared_space, first, "permits", pool)["waiting"] == waiting)

        holder = _kept(crowd, first, pool, 1)
        holder.wait_for("took")
        dying = _kept(crowd, second, pool, 1)
        in_line(1)
        heir = _kept(crowd, third, pool, 1)
        in_line(2)
        crowd.kill(dying)
        assert holder.program.terminate() == 0
        # Units reserved for a dead waiter are kept for ten seconds, then go to the next waiter.
        heir.wait_for("took", within_seconds=30)
        crowd.terminate()
    (gave,) = [line["gave"] for line in holder.seen() if "gave" in line]
    assert holds(heir)[0].acquired_ns - gave >= 10_000_000_000
    signalled = events(shared_space, first, "permit.waiter-signaled", pool)
    assert [process_of(event["payload"]["holder"]) for event in signalled] == [dying.program.pid, heir.program.pid]
    assert row(shared_space, first, "permits", pool)["waiting"] == 0


@pytest.mark.timeout(600)
def test_paused_holder_loses_its_slot_to_a_waiter(
    shared_cluster: Cluster, shared_space: Space, tmp_path: Path, run: str, pool: str
) -> None:
    first, second, third = shared_cluster.nodes
    with WorkerGroup(shared_space, tmp_path, RUNSTATE_RUN=run) as crowd:
        sleeper = _kept(crowd, first, pool, 1)
        sleeper.wait_for("took")
        sleeper.program.pause()
        heir = _kept(crowd, second, pool, 1)
        heir.wait_for("took")
        (asked,) = [line["asked"] for line in sleeper.seen() if "asked" in line]
        assert holds(heir)[0].acquired_ns >= asked + LEASE_NS
        sleeper.program.resume()
        assert sleeper.finish()["lost"] == "LEASE_LOST"
        # Its late release does not affect the unit that another worker now holds.
        (grant,) = row(shared_space, third, "permits", pool)["grants"]
        assert process_of(grant["holder"]) == heir.program.pid
        crowd.terminate()


# ---------------------------------------------------------------------- reported results and errors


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
