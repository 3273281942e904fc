"""The end of a node that still has a last word to say."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from runstate_cluster.raft.messages import AnyFrame, DivergenceReport
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.state import RaftState
from runstate_cluster.replica.sync_policy import SyncPolicy
from runstate_cluster.runtime.fatal import Fatal

EXIT_DELAY_S = 0.1  # for the last word to leave before the node ends


class FinalMessage:
    """close: takes no further turn. end: ends the node."""

    def __init__(
        self, engine: RaftState, outbox: Outbox, durability: SyncPolicy, close: Callable[[], None], end: Fatal
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._state = engine
        self._outbox = outbox
        self._sync_policy = durability
        self._close = close
        self._fatal = end

    def send_and_exit(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        """Tell these nodes, as soon as the journal is synced, then end. Nobody is served meanwhile."""
        self._sync_policy.when_idle(partial(self._send_and_exit, node_ids, frame, reason))

    def _send_and_exit(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        self._sync_policy.sync()
        for node_id in node_ids:
            self._outbox.send_now(node_id, frame)
        self._close()
        self._loop.call_later(EXIT_DELAY_S, self._fatal, reason)

    def report_divergence(self, leader_id: str, index: int, chain: bytes, reason: str) -> None:
        """This node has computed something else than its leader behind the entry at index."""
        self.send_and_exit([leader_id], DivergenceReport(self._state.term, index, chain), reason)
