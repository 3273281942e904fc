"""Every frame type has a handler. Malformed frames, and frames received after `close`, are dropped."""

import asyncio
from typing import Any, NoReturn

import pytest

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import AnyFrame, ReadIndex
from runstate_cluster.replica.inbox import LATE_S, RECEIVED, Inbox
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.interfaces import SystemClocks
from runstate_cluster.runtime.metrics import Metrics
from tests.cluster.raft.test_messages import EXAMPLES
from tests.cluster_simulation.harness.single_node import SingleNode, alone
from tests.cluster_simulation.harness.virtual_loop import VirtualLoop


class _Ended(Exception):
    pass


def _end(reason: str, error: BaseException | None = None) -> NoReturn:
    raise _Ended(reason)


class Desk:
    def __init__(self, *specs: str) -> None:
        self.seen: list[object] = []
        self.metrics = Metrics()
        self.reception = Inbox(
            SystemClocks(),
            self.metrics,
            _end,
            Failpoints(specs),
            on_input=lambda turn: self.seen.append("input" if turn else "nothing new"),
            connected=lambda node_id: self.seen.append(("up", node_id)),
            disconnected=lambda node_id: self.seen.append(("down", node_id)),
        )
        self.reception.open({ReadIndex: self.take})

    @property
    def frames(self) -> list[Any]:
        return [seen for seen in self.seen if seen != "input"]

    def take(self, node_id: str, frame: Any, now: float) -> None:
        if frame.number == 0:
            raise ValueError("zero")
        self.seen.append((node_id, frame))


def test_every_kind_of_frame_has_a_handler() -> None:
    async def scenario(node: SingleNode) -> None:
        assert node.core._dispatcher.handlers().keys() == set(AnyFrame.__args__)

    alone(scenario)


def test_dispatches_frames_and_connection_events() -> None:
    desk, frame = Desk(), ReadIndex(1, 7)
    desk.reception.on_connected("n2")
    desk.reception.on_message("n2", messages.encode(frame))
    desk.reception.on_message("n2", {"type": "read_index"})
    desk.reception.on_disconnected("n2")
    assert desk.seen == [("up", "n2"), ("n2", frame), "input", ("down", "n2")]
    assert desk.metrics.malformed_frames == 1


def test_exception_in_a_handler_stops_the_node() -> None:
    with pytest.raises(_Ended, match="ValueError: zero"):
        Desk().reception.on_message("n2", messages.encode(ReadIndex(1, 0)))


@pytest.mark.parametrize("kind", sorted(RECEIVED))
@pytest.mark.parametrize(("action", "times"), [("drop", 0), ("double", 2), ("late", 0)])
def test_every_frame_type_can_be_dropped_duplicated_and_delayed(kind: str, action: str, times: int) -> None:
    frame = next(one for one in EXAMPLES if one.__struct_config__.tag == kind)
    taken: list[AnyFrame] = []
    loop = VirtualLoop()

    async def work() -> None:
        desk = Desk(f"{RECEIVED[kind]}={action}")
        desk.reception.open({type(frame): lambda node_id, frame, now: taken.append(frame)})
        desk.reception.on_message("n2", messages.encode(frame))
        assert taken == [frame] * times
        desk.reception.on_message("n2", messages.encode(frame))
        assert len(taken) == times + 1
        await asyncio.sleep(LATE_S + 0.1)
        assert len(taken) == times + 1 + (action == "late")

    loop.run(work())


def test_ignores_input_after_close() -> None:
    desk = Desk()
    desk.reception.close()
    desk.reception.on_connected("n2")
    desk.reception.on_message("n2", messages.encode(ReadIndex(1, 7)))
    desk.reception.on_disconnected("n2")
    assert desk.seen == []


def test_frame_failpoints_act_on_the_configured_hits() -> None:
    async def scenario() -> None:
        desk = Desk("received.read_index=drop@1", "received.read_index=double@2", "received.read_index=late@3")
        for number in (1, 2, 3, 4):
            desk.reception.on_message("n2", messages.encode(ReadIndex(1, number)))
        assert [frame.number for _, frame in desk.frames] == [2, 2, 4]
        await asyncio.sleep(LATE_S)
        assert [frame.number for _, frame in desk.frames] == [2, 2, 4, 3]
        desk.reception.on_message("n2", messages.encode(ReadIndex(1, 5)))
        assert desk.frames[-1][1].number == 5

    VirtualLoop().run(scenario())


def test_delayed_frame_is_dropped_after_close() -> None:
    async def scenario() -> None:
        desk = Desk("received.read_index=late")
        desk.reception.on_message("n2", messages.encode(ReadIndex(1, 1)))
        desk.reception.close()
        await asyncio.sleep(LATE_S + 0.1)
        assert desk.frames == []

    VirtualLoop().run(scenario())
