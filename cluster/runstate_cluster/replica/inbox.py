"""Receive connection events and messages from peers, decode them and call their handlers.

A malformed message is counted and dropped, because its sender may run another version. An exception in a handler stops
the node. Nothing is handled after `close`.

During a background WAL sync (`sync_policy`), all events are held in one bounded FIFO queue.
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

MAX_HELD_BYTES = 32 << 20  # the same as a connection's send buffer
HELD_FRAME_BYTES = 1 << 10  # estimated memory overhead per frame
HELD_VALUE_BYTES = 128  # estimated memory overhead per entry or operation
LATE_S = 1.0  # delay of the "late" failpoint action; long enough to span a leader change

RECEIVED = {
    kind: failpoints.declare(f"received.{kind}", f"a {kind} frame has arrived; supports drop, double and late")
    for kind in sorted(str(frame.__struct_config__.tag) for frame in messages.AnyFrame.__args__)
}


log = logging.getLogger("cluster.reception")


class Inbox:
    """The `Listener` of `RaftState`.

    Args:
        on_input: Called after each frame, with whether it needs an iteration.
        connected: Called with the ID of a peer that has connected.
        disconnected: Called with the ID of a peer that has disconnected.
    """

    def __init__(
        self,
        clocks: Clocks,
        metrics: Metrics,
        fatal: Fatal,
        points: failpoints.Failpoints,
        *,
        on_input: Callable[[bool], None],
        connected: Callable[[str], None],
        disconnected: Callable[[str], None],
    ) -> None:
        self._clocks = clocks
        self._metrics = metrics
        self._failpoints = points
        self._on_input = on_input
        self._handle = guarded(fatal, "handling a peer message", self._dispatch)
        self._connected = guarded(fatal, "handling a new connection", connected)
        self._disconnected = guarded(fatal, "handling a lost connection", disconnected)
        self._handlers: Mapping[type[Frame], Handler] = {}
        self._closed = False
        self._held: deque[Callable[[], None]] | None = None
        self._held_bytes = 0
        self._on_full: Callable[[], None] = lambda: None

    def open(self, handlers: Mapping[type[Frame], Handler]) -> None:
        """Set the handlers, one for each frame type."""
        self._handlers = handlers

    def close(self) -> None:
        self._closed = True

    def hold(self, on_full: Callable[[], None]) -> None:
        """Queue incoming events until `release`.

        `on_full` is called for each message once the queue exceeds MAX_HELD_BYTES. No socket is read while it blocks,
        which applies backpressure to the senders.
        """
        self._held, self._held_bytes, self._on_full = deque(), 0, on_full

    def release(self) -> None:
        """Handle the queued events in order."""
        held, self._held = self._held, None
        for event in held or ():
            event()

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

    def _run_or_hold(self, event: Callable[[], None]) -> None:
        if self._closed:
            return
        if self._held is None:
            event()
        else:
            self._held.append(lambda: None if self._closed else event())

    def _on_message(self, node_id: str, message: Message) -> None:
        try:
            frame = messages.decode(message)
        except messages.MalformedFrame as error:
            self._metrics.malformed_frames += 1
            log.warning("dropped a malformed message from %s: %s", node_id, error)
            return
        if self._failpoints.enabled:
            self._handle_with_failpoints(node_id, frame, message["type"])
            self._on_input(True)
        else:
            self._on_input(not self._handle(node_id, frame))

    def _handle_with_failpoints(self, node_id: str, frame: AnyFrame, kind: str) -> None:
        match self._failpoints.reach(RECEIVED[kind]):
            case "drop":
                log.warning("failpoint: dropping frame %s from %s", kind, node_id)
            case "double":
                log.warning("failpoint: duplicating frame %s from %s", kind, node_id)
                self._handle(node_id, frame)
                self._handle(node_id, frame)
            case "late":
                log.warning("failpoint: delaying frame %s from %s", kind, node_id)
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
    """Estimate the memory that the operations, entries and records of a message use."""
    size = 0
    for value in values:
        if isinstance(value, bytes):
            size += len(value)
        elif isinstance(value, list | tuple):
            size += HELD_VALUE_BYTES + _carried_bytes(value)
    return size
