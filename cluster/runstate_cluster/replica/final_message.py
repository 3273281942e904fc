"""Sync the WAL and send a final message to peers before a fatal exit."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from runstate_cluster.raft.context import RaftContext
from runstate_cluster.raft.messages import AnyFrame, DivergenceReport
from runstate_cluster.replica.sync_policy import SyncPolicy

EXIT_DELAY_S = 0.1  # time for the transport to send the message


class FinalMessage:
    """Stops the node after notifying its peers.

    Args:
        close: Stops the Raft loop.
    """

    def __init__(self, context: RaftContext, sync_policy: SyncPolicy, close: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._state = context.state
        self._outbox = context.outbox
        self._sync_policy = sync_policy
        self._close = close
        self._fatal = context.fatal

    def send_and_exit(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        """Send a frame as soon as the WAL is synced, stop serving, and exit after EXIT_DELAY_S."""
        self._sync_policy.when_idle(partial(self._send_and_exit, node_ids, frame, reason))

    def _send_and_exit(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        self._sync_policy.sync()
        for node_id in node_ids:
            self._outbox.send_now(node_id, frame)
        self._close()
        self._loop.call_later(EXIT_DELAY_S, self._fatal, reason)

    def report_divergence(self, leader_id: str, index: int, chain: bytes, reason: str) -> None:
        """Report to the leader that this node's digest at `index` differs, and exit."""
        self.send_and_exit([leader_id], DivergenceReport(self._state.term, index, chain), reason)
