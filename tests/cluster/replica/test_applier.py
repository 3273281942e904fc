"""Committed entries are applied in order and in time slices."""

import asyncio
from itertools import pairwise

import pytest

from runstate_cluster.raft.messages import AppendResponse
from runstate_cluster.replica.applier import SLICE_S
from runstate_statemachine.machine import ApplyResult, Machine
from runstate_statemachine.schema.log_entry import Entry
from tests.cluster_simulation.harness.single_node import SingleNode, alone, command


def test_node_responds_to_peers_between_apply_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(node: SingleNode) -> None:
        original, cost_s = Machine.apply, 0.004

        def slow(machine: Machine, index: int, entry: Entry) -> ApplyResult:
            node.loop.now += cost_s
            return original(machine, index, entry)

        monkeypatch.setattr(Machine, "apply", slow)
        await asyncio.sleep(0.01)
        node.give("n2", node.append(3, (1, 1), [(3, command(f"o{n}")) for n in range(100)], commit=101))
        begun, applied = node.loop.now, []
        while node.core.state.applied_index < 101:
            await asyncio.sleep(0)
            applied.append(node.core.state.applied_index)
            node.give("n2", node.append(3, (101, 3), [], round=len(applied)))
        # A slice is five entries. A scheduled iteration and a timer iteration may share one event loop pass.
        assert max(later - earlier for earlier, later in pairwise(applied)) <= 12
        assert node.loop.now - begun == pytest.approx(0.4)
        assert node.replica.metrics.long_turns == 0
        answers = [frame for _, frame in node.take() if isinstance(frame, AppendResponse)]
        assert len(answers) > 0.4 / SLICE_S / 2

    alone(scenario)


def test_entries_are_applied_once_and_in_order() -> None:
    async def scenario(node: SingleNode) -> None:
        seen: list[int] = []
        node.replica.subscribe(lambda index, applied: seen.append(index))
        await node.tell("n2", node.append(3, (1, 1), [(3, command(f"o{n}")) for n in range(300)], commit=301))
        await node.turn()
        assert seen == list(range(2, 302))

    alone(scenario)
