"""Decide when a request starts, so that an overloaded node refuses new work instead of losing leases or leadership.

Requests share the event loop with Raft. Only a few start in each iteration, so peer messages never wait long. Renewals,
other urgent operations and new work each have a `Lane`, with its own limit on uncommitted operations, so none of them
waits behind another. Within a lane, spaces take turns, and so do the clients of a space.

Only new work is shed, when it has been queued for longer than its client allows. A shed request was never proposed.
"""

import asyncio
import logging
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable

from runstate_api.auth.authorization import Authorizer
from runstate_api.core.counters import HttpCounters
from runstate_api.core.limits import LEADER_WAIT_SECONDS, QUEUE_SECONDS
from runstate_api.core.replica import Replica
from runstate_api.http.connection import Connection
from runstate_api.http.endpoint import Endpoint, NoResponse
from runstate_api.http.request import Call
from runstate_statemachine.core.declarations import OPERATIONS, QUERIES, Access, Operation
from runstate_statemachine.schema.errors import SERVICE_RATE_LIMITED, ApiError

STARTS_MAX = 32  # per lane and iteration of the event loop
URGENT_PENDING_MAX = 256  # uncommitted operations of a lane
WORK_PENDING_MAX = 64  # every request waits behind these, so more would raise the latency of quiet spaces

# The longest wait once a backlog is more than a burst. Released SDKs would time out soon after, and all reconnect.
OVERLOAD_QUEUE_SECONDS = 2.0
STREAM_QUEUE_SECONDS = 0.25  # the longest wait of streamed text, which its worker then sends in larger batches
RETRY_SECONDS_MAX = 10.0  # leaves time for two retries within the SDKs' default timeout
RATE_MIN = 50.0  # requests per second, assumed of a lane that has not moved yet
SPREAD_MAX = 4.0  # see `Lane.plan_retry`
SPREAD_SECONDS = 1.0
WARNING_SECONDS = 60.0

_log = logging.getLogger("runstate.http")


class Lane:
    """The queued requests of one priority. `is_ready` returns whether the node has a leader.

    Attributes:
        queued: The number of waiting requests.
    """

    def __init__(self, pending_max: int, is_ready: Callable[[], bool]) -> None:
        self.queued = 0
        self._pending_max = pending_max
        self._is_ready = is_ready
        self._loop = asyncio.get_running_loop()
        self._pending = 0
        self._starts = 0  # in this iteration
        self._scheduled = False
        self._spaces: OrderedDict[str, OrderedDict[Hashable, deque[asyncio.Future[bool]]]] = OrderedDict()
        self._backlog_since = 0.0
        self._served = 0  # since the backlog formed
        self._retry_at: dict[str, float] = {}  # when the last shed request of each space will return

    def __enter__(self) -> None:
        """Count a proposed operation until its outcome is known."""
        self._pending += 1

    def __exit__(self, *_: object) -> None:
        self._pending -= 1
        if self._spaces:
            self._schedule()

    def try_start(self, count: int = 1) -> bool:
        """Return whether a new request, or `count` operations of a batch, may start without queueing."""
        if self._spaces or self._starts >= STARTS_MAX or self._pending >= self._pending_max:
            return False
        self._starts += count
        self._served += count
        self._schedule()
        return True

    async def wait(self, space: str, client: Hashable, until: float | None) -> bool:
        """Queue a request that `try_start` refused. Return True at its turn, or False by the loop time `until`."""
        now = self._loop.time()
        if not self._spaces and max(self._retry_at.values(), default=0.0) <= now:
            self._backlog_since, self._served, self._retry_at = now, 0, {}
        if until is not None and now - self._backlog_since > QUEUE_SECONDS:
            until = min(until, now + OVERLOAD_QUEUE_SECONDS)
        turn: asyncio.Future[bool] = self._loop.create_future()
        self._spaces.setdefault(space, OrderedDict()).setdefault(client, deque()).append(turn)
        timer = None if until is None else self._loop.call_at(until, self._expire, turn)
        self.queued += 1
        self._schedule()
        try:
            return await turn
        finally:
            self.queued -= 1
            if timer is not None:
                timer.cancel()

    def plan_retry(self, space: str) -> float:
        """Return the seconds until a shed request should return, which is after the space's earlier ones.

        After a burst, retries should arrive as fast as the lane serves them. A backlog that lasts is fed by further
        requests, so the interval grows with its age: each retry displaces one of them, and a rejection costs CPU too.
        """
        now = self._loop.time()
        age_seconds = now - self._backlog_since
        spread = min(max(age_seconds / SPREAD_SECONDS, 1.0), SPREAD_MAX)
        interval_seconds = spread * min(age_seconds / max(self._served, 1), 1 / RATE_MIN)
        seconds = min(max(self._retry_at.get(space, now) - now, 0.0) + interval_seconds, RETRY_SECONDS_MAX)
        self._retry_at[space] = now + seconds
        return seconds

    def _expire(self, turn: asyncio.Future[bool]) -> None:
        if not turn.done():
            turn.set_result(not self._is_ready())

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._serve)

    def _serve(self) -> None:
        """Start the queued requests that fit into this iteration."""
        self._scheduled, self._starts = False, 0
        if not self._spaces:
            return
        # Without a leader, the node is not overloaded but unavailable. Requests then wait for one, and end with a 503.
        room = min(self._pending_max - self._pending, STARTS_MAX) if self._is_ready() else STARTS_MAX
        while self._spaces and self._starts < room:
            space, clients = self._spaces.popitem(last=False)
            while clients and not self._start_next(clients):
                pass
            if clients:
                self._spaces[space] = clients
        if self._starts:
            self._schedule()

    def _start_next(self, clients: OrderedDict[Hashable, deque[asyncio.Future[bool]]]) -> bool:
        """Give the first client its turn. Return False if all its requests have been shed or cancelled."""
        client, turns = clients.popitem(last=False)
        while turns and turns[0].done():
            turns.popleft()
        if not turns:
            return False
        turns.popleft().set_result(True)
        self._starts += 1
        self._served += 1
        if turns:
            clients[client] = turns
        return True


class AdmissionControl:
    """Admits the requests of spaces on one node. The operator's requests, probes and metrics never wait.

    Attributes:
        lanes: By name, highest priority first.
    """

    def __init__(self, replica: Replica, counters: HttpCounters) -> None:
        self._counters = counters
        self._key_of = Authorizer(replica).key_of
        self._now = asyncio.get_running_loop().time
        limits = {"renewal": URGENT_PENDING_MAX, "urgent": URGENT_PENDING_MAX, "work": WORK_PENDING_MAX}
        self.lanes = {name: Lane(pending_max, lambda: replica.ready) for name, pending_max in limits.items()}
        self._work = self.lanes["work"]
        self._lane_of = {name: self.lanes[_lane_name(declared)] for name, declared in OPERATIONS.items()}
        # A shed poll would come back at once, and cost more than one that waits.
        self._polls = {name for name, declared in OPERATIONS.items() if declared.park} | {"events.stream"}
        self._polls |= {name for name, declared in QUERIES.items() if declared.settled}
        self._warned_at: dict[str, float] = {}  # by space

    def lane_of(self, name: str) -> Lane:
        """Return the lane of an operation or endpoint."""
        return self._lane_of.get(name, self._work)

    def try_admit(self, endpoint: Endpoint) -> bool:
        """Return whether a call may start at once. If not, it must `wait`. A batch admits its own operations."""
        return (
            endpoint.access is not Access.SPACE or endpoint.name == "batch" or self.lane_of(endpoint.name).try_start()
        )

    def try_admit_batch(self, endpoints: Iterable[Endpoint]) -> list[bool]:
        """Like `try_admit`, for each operation of a batch. Without a backlog all start, so that they share an entry."""
        lanes = [self.lane_of(endpoint.name) for endpoint in endpoints]
        started = {lane: lane.try_start(count) for lane, count in Counter(lanes).items()}
        return [started[lane] for lane in lanes]

    async def wait(self, call: Call, endpoint: Endpoint, connection: Connection, first: Call) -> None:
        """Return at the call's turn. `first` names the client: the call, or its batch's first, which keeps the order.

        Raises:
            ApiError: SERVICE_RATE_LIMITED. The call is new work, and was queued for too long.
            NoResponse: The call is new work, and its client has disconnected.
        """
        lane, key = self.lane_of(endpoint.name), self._key_of(call.actor)
        space = "" if key is None else key.space  # not the path's, or made-up spaces would get a turn each
        sheds = lane is self._work and endpoint.name not in self._polls
        seconds = min(call.queue_seconds, STREAM_QUEUE_SECONDS if endpoint.name == "streams.append" else QUEUE_SECONDS)
        until = call.started + seconds if sheds else None
        admitted = await lane.wait(space, _client_of(first, connection), until)
        if lane is self._work and connection.lost:
            raise NoResponse
        if not admitted:
            raise self._shed(space)
        call.deadline = self._now() + LEADER_WAIT_SECONDS

    def _shed(self, space: str) -> ApiError:
        """Count a shed request, and return its error."""
        now = self._now()
        self._counters.shed += 1
        if now - self._warned_at.get(space, -WARNING_SECONDS) >= WARNING_SECONDS:
            self._warned_at[space] = now
            _log.warning("this node is overloaded, and is shedding requests of %s", space or "unknown API keys")
        text = "this node is overloaded and did not start the request; retry after the time in Retry-After"
        return ApiError(SERVICE_RATE_LIMITED, text, retry_after_ms=round(1000 * self._work.plan_retry(space)))


def _lane_name(declared: Operation) -> str:
    return "renewal" if declared.renews is not None else "urgent" if declared.urgent else "work"


def _client_of(call: Call, connection: Connection) -> Hashable:
    """Identify a client by its API key, its address and the session with which an SDK starts its idempotency keys."""
    session, separator, _ = (call.idempotency_key or "").partition(":")
    return call.actor, connection.address, session if separator else ""
