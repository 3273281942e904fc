"""The two clocks that the leader stamps into log entries: lease time and wall time.

Both are functions of a monotonic reading in seconds (`now`) that the caller passes in. Neither ever decreases.

Lease time advances only while there is a leader. A new leader starts from the last log entry or the last heartbeat,
whichever is later. It freezes the clock for LEASE_GRACE_S so that clients can renew before any lease expires, and then
follows its own monotonic clock. A failover therefore never expires the lease of a live holder. Clients also cannot
renew while the leader is stalled (a stopped process, a frozen VM), so a stalled leader resumes like a new one.

Wall time follows the median of the members' clocks. It advances with the leader's monotonic clock, at most 0.1% faster
or 5% slower while it slews. It steps forward only to a time on which a majority of clocks agree within two seconds.
Without such a majority it keeps running and raises an alarm. One bad clock can therefore neither end runs early nor
freeze quota windows.
"""

from collections.abc import Mapping

from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.runtime.fatal import InvariantViolation

LEASE_GRACE_S = 1.0
AGREEMENT_MS = 2_000
STEP_THRESHOLD_MS = 1_000  # the leader steps over a larger difference and slews a smaller one
MAX_RATE = 1.001
MIN_RATE = 0.95
SAMPLE_TTL_S = 10.0
ROUNDING_S = 0.0001  # ensures that a deadline is also reached after truncation to milliseconds


class LeaseClock:
    """Lease time in milliseconds.

    Args:
        max_timeout_s: The longest election timeout. A follower extrapolates the last heartbeat for at most this long,
            and a leader treats a longer gap between iterations as a stall.
    """

    def __init__(self, max_timeout_s: float) -> None:
        self._max_timeout_s = max_timeout_s
        self._heard_ms = 0
        self._heard_at = float("-inf")
        self._start_ms = 0
        self._led_since: float | None = None
        self._checked_at = float("-inf")
        self._stamped_ms = 0

    def on_heartbeat(self, lease_now_ms: int, now: float) -> None:
        """Record the lease time in a message from the leader."""
        if lease_now_ms >= self._heard_ms:
            self._heard_ms = lease_now_ms
            self._heard_at = now

    def start_leading(self, logged_ms: int, now: float) -> None:
        """Take over the clock. `logged_ms` is the lease time of the last log entry."""
        self._start_ms = self._stamped_ms = max(logged_ms, self._heard_ms)
        self._led_since = self._checked_at = now

    def skip_stall(self, now: float) -> None:
        """Exclude a stall of the leader from lease time. Call before anything is stamped in an iteration."""
        if self._led_since is not None:
            if now - self._checked_at > self._max_timeout_s:
                self._start_ms = max(self._stamped_ms, self.now_ms(self._checked_at))
                self._led_since = now
            self._checked_at = now

    def stop_leading(self, now: float) -> None:
        if self._led_since is not None:
            self.skip_stall(now)
            self.on_heartbeat(self.now_ms(now), now)
            self._led_since = None

    def now_ms(self, now: float) -> int:
        """Return lease time. A follower returns an estimate, which stops advancing if no heartbeat arrives."""
        if self._led_since is None:
            return self._heard_ms + int(1000 * min(max(now - self._heard_at, 0.0), self._max_timeout_s))
        return self._start_ms + int(1000 * max(now - self._led_since - LEASE_GRACE_S, 0.0))

    def stamp(self, now: float) -> int:
        """Return the lease time for an entry or a heartbeat. Leader only."""
        stamp = self.now_ms(now)
        if self._led_since is None or stamp < self._stamped_ms:
            raise InvariantViolation(f"cannot move lease time from {self._stamped_ms} to {stamp}")
        self._stamped_ms = stamp
        return stamp

    def reaches_at(self, lease_ms: int) -> float:
        """Return the monotonic time at which lease time reaches `lease_ms`, or infinity on a follower."""
        if self._led_since is None:
            return float("inf")
        if lease_ms <= self._start_ms:
            return self._led_since
        return self._led_since + LEASE_GRACE_S + (lease_ms - self._start_ms) / 1000 + ROUNDING_S


class WallClock:
    """The cluster's wall time in milliseconds."""

    def __init__(self, quorum: Quorum) -> None:
        self._quorum = quorum
        self._base_ms = 0.0  # wall time at _base_at; it advances at _rate from there
        self._base_at = float("-inf")
        self._rate = 1.0
        self._is_leader = False
        self._samples: dict[str, tuple[float, float]] = {}  # peer -> (its clock minus our monotonic ms, received at)
        self._stamped_ms = 0
        self.alarm = False

    def on_heartbeat(self, wall_now_ms: int, now: float) -> None:
        """Record the cluster's wall time in a message from the leader."""
        self._base_ms, self._base_at, self._rate = float(wall_now_ms), now, 1.0

    def record_sample(self, node_id: str, wall_ms: int, now: float) -> None:
        """Record a peer's system clock."""
        self._samples[node_id] = (wall_ms - now * 1000, now)

    def start_leading(self, logged_ms: int, own_ms: int, now: float) -> None:
        """Take over the clock. `logged_ms` is the wall time of the last log entry, and `own_ms` is the system clock."""
        self._base_ms = max(float(logged_ms), self._at(now))
        self._base_at, self._rate = now, 1.0
        self._is_leader = True
        self._stamped_ms = logged_ms
        self.adjust(own_ms, now)

    def stop_leading(self) -> None:
        """Stop slewing, and extrapolate until the next heartbeat."""
        self._is_leader = False
        self._rate = 1.0
        self.alarm = False

    def _at(self, now: float) -> float:
        if self._base_at == float("-inf"):
            return 0.0
        return self._base_ms + 1000 * (now - self._base_at) * self._rate

    def now_ms(self, now: float) -> int:
        """Return this node's estimate of wall time, or 0 before the first heartbeat."""
        return int(self._at(now))

    def stamp(self, now: float) -> int:
        """Return the wall time for an entry or a heartbeat. Leader only."""
        stamp = self.now_ms(now)
        if not self._is_leader or stamp < self._stamped_ms:
            raise InvariantViolation(f"cannot move wall time from {self._stamped_ms} to {stamp}")
        self._stamped_ms = stamp
        return stamp

    def reaches_at(self, wall_ms: int) -> float:
        """Return the monotonic time at which wall time reaches `wall_ms` at its current rate, or infinity on a
        follower.
        """
        if not self._is_leader:
            return float("inf")
        return self._base_at + (wall_ms - self._base_ms) / 1000 / self._rate + ROUNDING_S

    def is_skewed(self, own_ms: int, now: float) -> bool:
        """Return whether the system clock, `own_ms`, differs from the cluster's wall time by more than AGREEMENT_MS."""
        return self._base_at != float("-inf") and abs(own_ms - self._at(now)) > AGREEMENT_MS

    def adjust(self, own_ms: int, now: float) -> None:
        """Slew or step towards the median of the members' clocks. The leader calls this several times a second."""
        if not self._is_leader:
            return
        current = self._at(now)
        target = self._majority_median(own_ms, now)
        self.alarm = target is None
        if target is not None and target - current > STEP_THRESHOLD_MS:
            current, rate = target, 1.0
        elif target is None or abs(target - current) < 1.0:
            rate = 1.0
        else:
            rate = MAX_RATE if target > current else MIN_RATE
        self._base_ms, self._base_at, self._rate = current, now, rate

    def offsets_ms(self, own_ms: int, now: float) -> dict[str, int]:
        """Return how far each recently sampled member's clock is ahead of the cluster's wall time. Leader only."""
        cluster_ms = self._at(now)
        return {node_id: int(clock_ms - cluster_ms) for node_id, clock_ms in self._clocks(own_ms, now).items()}

    def _majority_median(self, own_ms: int, now: float) -> float | None:
        """Return the median of the voters' clocks, or None unless a majority is within AGREEMENT_MS of it."""
        voters = self._quorum.members  # a leader that is being removed is not one
        clocks = sorted(clock for node_id, clock in self._clocks(own_ms, now).items() if node_id in voters)
        if not clocks:
            return None
        median = clocks[(len(clocks) - 1) // 2]
        agreeing = sum(abs(clock - median) <= AGREEMENT_MS for clock in clocks)
        return median if agreeing >= self._quorum.size else None

    def _clocks(self, own_ms: int, now: float) -> Mapping[str, float]:
        clocks = {self._quorum.node_id: float(own_ms)}
        for node_id in self._quorum.members:
            offset_ms, heard_at = self._samples.get(node_id, (0.0, float("-inf")))
            if node_id != self._quorum.node_id and now - heard_at <= SAMPLE_TTL_S:
                clocks[node_id] = offset_ms + now * 1000
        return clocks
