"""What the components of one node's Raft loop share."""

import random
from collections.abc import Callable
from dataclasses import dataclass

from runstate_cluster.raft.clocks import LeaseClock, WallClock
from runstate_cluster.raft.outbox import Outbox
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.raft.state import RaftState
from runstate_cluster.runtime.failpoints import Failpoints
from runstate_cluster.runtime.fatal import Fatal
from runstate_cluster.runtime.interfaces import Clocks, TransportPort
from runstate_cluster.runtime.metrics import Metrics
from runstate_statemachine.machine import Machine


@dataclass(frozen=True, kw_only=True)
class RaftContext:
    """The state, services and settings of a node. Each component's constructor takes from it what it uses.

    Attributes:
        session: The random ID of this process.
        rng: The source of timeouts and nonces.
        entropy: Returns 16 random bytes for a log entry.
        heartbeat_s: The longest interval between frames to a follower.
        min_timeout_s: The shortest election timeout.
        max_timeout_s: The longest election timeout.
        fatal: Stops the node.
        schedule: Schedules an iteration of the Raft loop.
        is_active_leader: Returns whether this node is the leader and has applied all entries of earlier terms.
    """

    state: RaftState
    quorum: Quorum
    outbox: Outbox
    machine: Machine
    transport: TransportPort
    clocks: Clocks
    lease_clock: LeaseClock
    wall_clock: WallClock
    metrics: Metrics
    failpoints: Failpoints
    session: int
    rng: random.Random
    entropy: Callable[[], bytes]
    heartbeat_s: float
    min_timeout_s: float
    max_timeout_s: float
    fatal: Fatal
    schedule: Callable[[], None]
    is_active_leader: Callable[[], bool]
