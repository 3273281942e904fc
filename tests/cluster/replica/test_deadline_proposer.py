"""The leader proposes one entry when a deadline passes, and backs off if it makes no progress."""

import asyncio
from typing import Any

import pytest

from runstate_cluster.raft.clocks import LEASE_GRACE_S
from runstate_statemachine.machine import ApplyResult, Machine
from runstate_statemachine.schema.log_entry import Entry
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate

pytestmark = pytest.mark.slow


class Due:
    """Gives a state machine actions that are due in lease time. Each entry completes `per_entry` of them."""

    def __init__(self, monkeypatch: Any, at_ms: int, items: int, per_entry: int) -> None:
        self.at_ms = at_ms
        self.left: dict[int, int] = {}
        self.items = items
        self.per_entry = per_entry
        self.entries: list[int] = []
        original = Machine.apply
        due = self

        def apply(machine: Machine, index: int, entry: Entry) -> ApplyResult:
            applied = original(machine, index, entry)
            left = due.left.get(id(machine), due.items)
            if entry.lease_now_ms >= due.at_ms and left:
                done = min(due.per_entry, left)
                due.left[id(machine)] = left - done
                applied = ApplyResult(applied.outcomes, [*applied.touched, *([("due", 1)] if done else [])])
            return applied

        monkeypatch.setattr(Machine, "apply", apply)
        when = property(lambda m: due.at_ms if due.left.get(id(m), due.items) else None)
        monkeypatch.setattr(Machine, "due_lease_ms", when)
        monkeypatch.setattr(Machine, "not_due_before_ms", property(lambda m: (m.due_lease_ms, None)))
        monkeypatch.setattr(Machine, "is_due", lambda m, lease_ms, _: m.due_lease_ms in range(lease_ms + 1))


def test_idle_leader_proposes_an_entry_at_the_deadline(monkeypatch: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        led_at = leader.core.election._led_since
        reached = led_at + LEASE_GRACE_S + 3.0
        due = Due(monkeypatch, 3000, 1, 1)
        await asyncio.sleep(reached - cluster.loop.now - 0.001)
        assert leader.core.state.last_index == 2
        await asyncio.sleep(0.01)
        assert leader.core.state.last_index == 3
        assert due.left[id(leader.running.machine)] == 0
        await asyncio.sleep(5)
        assert leader.core.state.last_index == 3
        assert leader.running.metrics.due_stalls == 0

    simulate(scenario)


def test_remaining_due_work_is_proposed_without_delay(monkeypatch: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        Due(monkeypatch, 3000, 100, 10)
        await cluster.until(lambda: leader.core.state.last_index >= 3)
        begun = cluster.loop.now
        await cluster.until(lambda: leader.running.machine.due_lease_ms is None)
        assert cluster.loop.now - begun < 0.1
        assert leader.core.state.last_index == 12
        await cluster.until(cluster.settled)

    simulate(scenario)


def test_backs_off_when_due_work_makes_no_progress(monkeypatch: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        Due(monkeypatch, 0, 1, 0)
        cluster.loop.call_soon(leader.core.schedule)
        await asyncio.sleep(20)
        entries = leader.core.state.last_index - 2
        assert 20 <= entries <= 30
        assert entries - 1 <= leader.running.metrics.due_stalls <= entries

    simulate(scenario)


def test_new_leader_takes_over_pending_deadlines(monkeypatch: Any) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        old = await cluster.elected()
        Due(monkeypatch, 2000, 1, 1)
        old.crash()
        new = await cluster.elected()
        await cluster.until(lambda: new.running.machine.due_lease_ms is None)
        assert new.running.machine.lease_now_ms >= 2000

    simulate(scenario)
