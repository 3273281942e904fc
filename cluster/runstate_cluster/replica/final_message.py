"""The end of a node that still has a last word to say."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from runstate_cluster.raft.messages import AnyFrame, Diverged
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.state import Engine
from runstate_cluster.replica.sync_policy import Durability
from runstate_cluster.runtime.fatal import Fatal

FAREWELL_S = 0.1  # for the last word to leave before the node ends


class Farewell:
    """close: takes no further turn. end: ends the node."""

    def __init__(
        self, engine: Engine, outbox: Outbox, durability: Durability, close: Callable[[], None], end: Fatal
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._engine = engine
        self._outbox = outbox
        self._durability = durability
        self._close = close
        self._end = end

    def tell_and_end(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        """Tell these nodes, as soon as the journal is synced, then end. Nobody is served meanwhile."""
        self._durability.then(partial(self._tell_and_end, node_ids, frame, reason))

    def _tell_and_end(self, node_ids: Sequence[str], frame: AnyFrame, reason: str) -> None:
        self._durability.sync()
        for node_id in node_ids:
            self._outbox.send_now(node_id, frame)
        self._close()
        self._loop.call_later(FAREWELL_S, self._end, reason)

    def tell_divergence(self, leader_id: str, index: int, chain: bytes, reason: str) -> None:
        """This node has computed something else than its leader behind the entry at index."""
        self.tell_and_end([leader_id], Diverged(self._engine.term, index, chain), reason)
