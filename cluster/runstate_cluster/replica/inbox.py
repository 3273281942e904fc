"""What arrives from the other members: connections that come and go, and frames, each to the part that it concerns.

A malformed message is dropped and counted, because its sender may be of another version; an exception out of a handler
ends the node. Nothing is handled after `close`.

While a turn waits for the disk (`runstate_cluster.replica.sync_policy`) all of it waits in one line, in its order and within a bound.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from runstate_cluster.raft import messages
from runstate_cluster.raft.messages import AnyFrame, Frame, Handler
from runstate_cluster.runtime import failpoints
from runstate_cluster.runtime.fatal import Fatal, guarded
from runstate_cluster.runtime.interfaces import Clocks, Message
from runstate_cluster.runtime.metrics import Metrics

MAX_HELD_BYTES = 32 << 20  # as much as may wait to be sent to a node
HELD_FRAME_BYTES = 1 << 10  # what a frame costs beside what it carries, about
HELD_VALUE_BYTES = 128  # and each entry or operation in it
LATE_S = 1.0  # after what was sent later, and after a change of leader

RECEIVED = {
    kind: failpoints.declare(f"received.{kind}", f"a frame {kind} has arrived; it can be dropped, doubled or late")
    for kind in sorted(str(frame.__struct_config__.tag) for frame in messages.AnyFrame.__args__)
}


log = logging.getLogger("cluster.reception")


class Inbox:
    """The engine's listener. got_input: called after each frame, with whether it asks for a turn. connected,
    disconnected: called with a node id.
    """

    def __init__(
        self,
        clocks: Clocks,
        metrics: Metrics,
        end: Fatal,
        points: failpoints.Failpoints,
        *,
        got_input: Callable[[bool], None],
        connected: Callable[[str], None],
        disconnected: Callable[[str], None],
    ) -> None:
        self._clocks = clocks
        self._metrics = metrics
        self._failpoints = points
        self._on_input = got_input
        self._handle = guarded(end, "a received frame", self._dispatch)
        self._connected = guarded(end, "a new connection", connected)
        self._disconnected = guarded(end, "a lost connection", disconnected)
        self._handlers: Mapping[type[Frame], Handler] = {}
        self._closed = False
        self._held: deque[Callable[[], None]] | None = None
        self._held_bytes = 0
        self._on_full: Callable[[], None] = lambda: None

    def open(self, handlers: Mapping[type[Frame], Handler]) -> None:
        """handlers: for every kind of frame."""
        self._handlers = handlers

    def close(self) -> None:
        self._closed = True

    def hold(self, full: Callable[[], None]) -> None:
        """Let what arrives wait in line. full: called when that is HELD_BYTES, and at every message from then on; until
        it returns nothing more is read, so that what is sent waits where it is.
        """
        self._held, self._held_bytes, self._on_full = deque(), 0, full

    def release(self) -> None:
        """Handle what has waited, in its order."""
        held, self._held = self._held, None
        for arrival in held or ():
            arrival()

    def on_connected(self, node_id: str) -> None:
        self._run_or_hold(lambda: self._connected(node_id))

    def on_disconnected(self, node_id: str) -> None:
        self._run_or_hold(lambda: self._disconnected(node_id))

    def on_message(self, node_id: str, message: Message) -> None:
        self._run_or_hold(lambda: self._on_message(node_id, message))
        if self._held is not None:
            self._held_bytes += HELD_FRAME_BYTES + _carried_bytes(message.values())
            if self._held_bytes > MAX_HELD_BYTES:
                self._on_full()

    def _run_or_hold(self, arrival: Callable[[], None]) -> None:
        if self._closed:
            return
        if self._held is None:
            arrival()
        else:
            self._held.append(lambda: None if self._closed else arrival())

    def _on_message(self, node_id: str, message: Message) -> None:
        try:
            frame = messages.decode(message)
        except messages.MalformedFrame as error:
            self._metrics.malformed_frames += 1
            log.warning("a message of %s is dropped: %s", node_id, error)
            return
        if self._failpoints.enabled:
            self._handle_with_failpoints(node_id, frame, message["type"])
            self._on_input(True)
        else:
            self._on_input(not self._handle(node_id, frame))

    def _handle_with_failpoints(self, node_id: str, frame: AnyFrame, kind: str) -> None:
        match self._failpoints.reach(RECEIVED[kind]):
            case "drop":
                log.warning("failpoint: a frame %s of %s is lost", kind, node_id)
            case "double":
                log.warning("failpoint: a frame %s of %s comes twice", kind, node_id)
                self._handle(node_id, frame)
                self._handle(node_id, frame)
            case "late":
                log.warning("failpoint: a frame %s of %s comes late", kind, node_id)
                late = partial(self._handle_late, node_id, frame)
                asyncio.get_running_loop().call_later(LATE_S, self._run_or_hold, late)
            case _:
                self._handle(node_id, frame)

    def _handle_late(self, node_id: str, frame: AnyFrame) -> None:
        self._handle(node_id, frame)
        self._on_input(True)

    def _dispatch(self, node_id: str, frame: AnyFrame) -> bool | None:
        return self._handlers[type(frame)](node_id, frame, self._clocks.monotonic())


def _carried_bytes(values: Iterable[object]) -> int:
    """Of the operations, entries and records among the values of a message."""
    size = 0
    for value in values:
        if isinstance(value, bytes):
            size += len(value)
        elif isinstance(value, list | tuple):
            size += HELD_VALUE_BYTES + _carried_bytes(value)
    return size
