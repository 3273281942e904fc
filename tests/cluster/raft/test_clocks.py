"""Lease time stops without a leader and never decreases. Wall time follows a majority of clocks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runstate_cluster.raft.clocks import MAX_RATE, MIN_RATE, LeaseClock, WallClock
from runstate_cluster.raft.quorum import Quorum
from runstate_cluster.runtime.fatal import InvariantViolation

DAY_MS = 86_400_000
START_MS = 1_700_000_000_000


def test_new_leader_resumes_the_latest_lease_time_after_a_grace_period() -> None:
    for logged_ms, heard_ms in ((5_000, 7_000), (7_000, 5_000)):
        clock = LeaseClock(0.6)
        clock.on_heartbeat(heard_ms, 10.0)
        clock.start_leading(logged_ms, 20.0)
        assert [clock.now_ms(20.0 + seconds) for seconds in (0.0, 0.5, 1.0, 1.5, 61.0)] == [
            7_000,
            7_000,
            7_000,
            7_500,
            67_000,
        ]


def test_lease_time_stops_without_a_leader() -> None:
    clock = LeaseClock(0.6)
    clock.on_heartbeat(1_000, 10.0)
    assert clock.now_ms(10.25) == 1_250  # a follower's estimate
    assert clock.now_ms(3_600.0) == 1_600  # after a long time without a leader
    clock.start_leading(900, 3_600.0)
    assert clock.now_ms(3_600.0) == 1_000


def test_reelected_leader_resumes_from_its_last_stamp() -> None:
    clock = LeaseClock(0.6)
    clock.start_leading(1_000, 0.0)
    assert clock.stamp(5.0) == 5_000
    clock.stop_leading(5.0)
    clock.on_heartbeat(4_000, 6.0)  # an old heartbeat
    clock.start_leading(1_000, 7.0)
    assert clock.stamp(7.0) == 5_000
    with pytest.raises(InvariantViolation):
        LeaseClock(0.6).stamp(0.0)


def test_lease_time_stops_while_the_leader_is_stalled() -> None:
    clock = LeaseClock(0.6)
    clock.start_leading(0, 0.0)
    for tenth in range(31):
        clock.skip_stall(tenth / 10)
    assert clock.stamp(3.05) == 2_050
    clock.skip_stall(3.5)  # only a slow iteration
    assert clock.stamp(3.5) == 2_500
    clock.skip_stall(63.5)
    assert [clock.stamp(63.5 + seconds) for seconds in (0.0, 1.0, 1.5)] == [2_500, 2_500, 3_000]
    clock.stop_leading(100.0)
    assert clock.now_ms(100.0) == 3_000


def test_reaches_at_converts_lease_time_to_monotonic_time() -> None:
    clock = LeaseClock(0.6)
    assert clock.reaches_at(1) == float("inf")
    clock.start_leading(1_000, 10.0)
    for lease_ms in (900, 1_000, 1_001, 1_500, 99_999):
        assert clock.now_ms(clock.reaches_at(lease_ms)) >= lease_ms
    assert clock.reaches_at(1_500) == pytest.approx(11.5, abs=0.001)


class Clocks:
    """Three members' wall clocks against one monotonic clock."""

    def __init__(self, logged_ms: int = START_MS, **skew_ms: int) -> None:
        self.skew_ms = {"n1": 0, **skew_ms}
        members = {"n1": 1, "n2": 2, "n3": 3}
        self.clock = WallClock(Quorum(lambda: members, "n1", 1))
        self.now = 0.0
        self.told()
        self.clock.start_leading(logged_ms, self.own_ms(), self.now)

    def own_ms(self, node_id: str = "n1") -> int:
        return START_MS + int(self.now * 1000) + self.skew_ms[node_id]

    def told(self) -> None:
        for node_id in self.skew_ms.keys() - {"n1"}:
            self.clock.record_sample(node_id, self.own_ms(node_id), self.now)

    def run(self, seconds: float) -> float:
        """Return the final error of wall time, in milliseconds."""
        ends_at = self.now + seconds
        while self.now < ends_at:
            self.now += 0.05
            self.told()
            self.clock.adjust(self.own_ms(), self.now)
            self.clock.stamp(self.now)
        return self.clock.stamp(self.now) - (START_MS + self.now * 1000)


def test_cold_start_steps_to_the_majority_time() -> None:
    assert abs(Clocks(START_MS - DAY_MS, n2=0, n3=0).run(0.1)) < 5


@pytest.mark.parametrize("bad_ms", [3_600_000, -3_600_000, 75 * 365 * DAY_MS])
@pytest.mark.parametrize("bad", ["n1", "n2"])
def test_one_wrong_clock_does_not_affect_wall_time(bad: str, bad_ms: int) -> None:
    clocks = Clocks(n2=0, n3=0)
    clocks.skew_ms[bad] = bad_ms
    assert abs(clocks.run(60.0)) < 5
    assert not clocks.clock.alarm


@pytest.mark.parametrize("bad_ms", [3_600_000, -3_600_000])
def test_wall_time_continues_with_an_alarm_when_no_majority_agrees(bad_ms: int) -> None:
    clocks = Clocks(n2=bad_ms)  # n3 is down
    assert abs(clocks.run(60.0)) < 5
    assert clocks.clock.alarm


def test_non_voting_leaders_clock_does_not_affect_wall_time() -> None:
    clock = WallClock(Quorum(lambda: {"n2": 2, "n3": 3}, "n1", 1))
    clock.record_sample("n2", 9_000_000, 0.0)
    clock.start_leading(1000, 9_000_000, 0.0)
    assert (clock.now_ms(0.0), clock.alarm) == (1000, True)
    clock.adjust(9_000_000, 60.0)  # no voter has been heard recently
    assert (clock.now_ms(60.0), clock.alarm) == (61_000, True)


def test_offsets_cover_only_recently_sampled_clocks() -> None:
    clocks = Clocks(n2=-3_600_000)  # n3 is down
    clocks.run(1.0)
    assert clocks.clock.offsets_ms(clocks.own_ms(), clocks.now) == {
        "n1": pytest.approx(0, abs=2),
        "n2": pytest.approx(-3_600_000, abs=2),
    }
    assert list(clocks.clock.offsets_ms(clocks.own_ms(), clocks.now + 11)) == ["n1"]


def test_steering_is_bounded_both_ways() -> None:
    ahead = Clocks(START_MS + 900, n2=0, n3=0)
    assert ahead.run(1.0) == pytest.approx(900 - 1000 * (1 - MIN_RATE), abs=5)
    assert abs(ahead.run(30.0)) < 5
    behind = Clocks(START_MS - 900, n2=0, n3=0)
    assert behind.run(1.0) == pytest.approx(-900 + 1000 * (MAX_RATE - 1), abs=5)


def test_node_detects_its_own_clock_skew() -> None:
    clock = WallClock(Quorum(lambda: {"n1": 1}, "n1", 1))
    assert not clock.is_skewed(0, 5.0)  # it has nothing to compare with
    clock.on_heartbeat(START_MS, 10.0)
    assert not clock.is_skewed(START_MS + 1_900, 10.0)
    assert clock.is_skewed(START_MS + 2_100, 10.0)
    assert clock.is_skewed(START_MS, 13.0)


@given(
    st.lists(
        st.tuples(st.floats(0.0, 3.0), st.integers(-5_000, 5_000), st.integers(-5_000, 5_000), st.booleans()),
        max_size=40,
    )
)
def test_wall_time_never_decreases(steps: list[tuple[float, int, int, bool]]) -> None:
    clocks = Clocks(n2=0, n3=0)
    logged_ms = 0
    for seconds, own_ms, other_ms, again in steps:
        clocks.skew_ms.update(n1=own_ms, n2=other_ms)
        clocks.now += seconds
        clocks.told()
        if again:  # another node leads for a while, then this one again
            clocks.clock.stop_leading()
            clocks.clock.on_heartbeat(clocks.own_ms("n3"), clocks.now)
            clocks.clock.start_leading(logged_ms, clocks.own_ms(), clocks.now)
        clocks.clock.adjust(clocks.own_ms(), clocks.now)
        stamp = clocks.clock.stamp(clocks.now)
        assert stamp >= logged_ms
        logged_ms = stamp
