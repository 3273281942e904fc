"""Low memory purges ended runs: which, how many, for how long, and what the space reports."""

from math import ceil

import pytest

from runstate_cluster.memory.gauge import high_mark
from runstate_cluster.replica.schedulers import memory_ceiling
from runstate_cluster.replica.schedulers.memory_ceiling import (
    INTERVAL_S,
    RETURN_S,
    REVIEW_S,
    MemoryCeilingProposer,
    water_level,
)
from runstate_cluster.runtime.interfaces import MemoryReading, Pressure
from runstate_statemachine.runs import retention
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.log_entry import decode_operation
from runstate_statemachine.tenancy.spaces import DAY_MS, DEFAULT_GRACE_SECONDS, usage_of
from tests.statemachine.support.driver import Driver

LIMIT = 4 << 30
HOUR_MS = DAY_MS // 24


class Leader:
    """A proposer over a driver's state machine. Each run is one record, and so is the API key of a space."""

    paused = False

    def __init__(self, feature_level=None):
        self.driver = Driver(checked=False, reload_every=8, feature_level=feature_level)
        self.callers = {"default": {"space": self.driver.space, "actor": self.driver.actor}}
        self.shares = {"n1": 0.3, "n2": 0.3, "n3": 0.3}  # of the high mark
        self.now, self.proposed = 0.0, 0
        self.elect()

    def elect(self):
        self.proposer = MemoryCeilingProposer(self.driver.first, self, self._readings)

    def _readings(self, now):
        return {
            node: MemoryReading(ceil(share * high_mark(LIMIT)), LIMIT, Pressure(share >= 0.8) + (share >= 1), "test")
            for node, share in self.shares.items()
        }

    def append_internal(self, operations):
        assert [decode_operation(one).name for one in operations] == ["purges.set-ceiling"]
        assert [result.code for result in self.driver.apply(operations)] == [""]
        self.proposed += 1

    def add_space(self, name, **settings):
        space = self.driver.new_space(name, **settings)
        self.callers[name] = {"space": space, "actor": self.driver.key(name, "work", "read", space=space)}

    def add_runs(self, count, space="default", *, end=True):
        driver, caller = self.driver, self.callers[space]
        runs = [made["id"] for made in driver.apply([driver.operation("scopes.create", **caller)] * count)]
        if end:
            driver.apply([driver.operation("scopes.complete", scope_id=run, **caller) for run in runs])
        driver.settle_due()
        driver.apply(advance_ms=1000 * DEFAULT_GRACE_SECONDS)
        return runs

    def wait(self, seconds=10, **shares):
        """Let time pass, with these readings. The proposer has a few turns at its start, and one at its end."""
        self.shares |= shares
        for passed in (INTERVAL_S, INTERVAL_S, seconds, INTERVAL_S, INTERVAL_S):
            self.now += passed
            self.driver.apply(advance_ms=round(passed * 1000))
            self.driver.settle_due()
            self.proposer.step(self.now)
            self.driver.settle_due()

    def records(self, space="default"):
        return usage_of(self.driver.first.view("", b""), self.callers[space]["space"])[0]

    def kept(self, runs):
        return [run for run in runs if run in self.driver.first.store.rows(RUNS)]

    @property
    def ceiling(self):
        return retention.ceiling(self.driver.first.view("", b""))


@pytest.fixture
def leader(monkeypatch):
    monkeypatch.setattr(memory_ceiling, "BYTES_PER_SPARED_RECORD", high_mark(LIMIT) // 20)
    return Leader()


@pytest.mark.parametrize(
    ("sizes", "room", "level"),
    [([100], 90, 90), ([10, 100], 90, 80), ([10, 60, 70], 110, 50), ([50, 50], 60, 30), ([10, 60], 100, 90)],
)
def test_water_level(sizes, room, level):
    assert water_level(sizes, room) == level


def test_one_low_node_stops_the_growth_by_purging_the_oldest_ended_runs(leader):
    active, old = leader.add_runs(19, end=False), leader.add_runs(80)
    leader.wait(n3=0.79)
    assert (leader.records(), leader.proposed) == (100, 0)
    leader.wait(n3=0.8)
    assert (leader.kept(active), leader.kept(old)) == (active, old[10:])
    new = leader.add_runs(50)
    leader.wait()
    assert (leader.kept(active), leader.kept(old + new)) == (active, (old + new)[60:])
    events = leader.driver.ask("events.list", types="scope.purged", limit=1000)["events"]
    assert [event["payload"]["reason"] for event in events] == ["low_memory"] * 60


@pytest.mark.parametrize(("spared", "remaining"), [(1, 0), (10_000, 5)])
def test_events_older_than_the_purged_runs_are_dropped_down_to_a_minimum(leader, monkeypatch, spared, remaining):
    monkeypatch.setattr(retention, "EVENTS_SPARED", spared)
    old, new = leader.add_runs(5), leader.add_runs(94)
    leader.wait(n1=0.8)
    leader.add_runs(1)
    leader.wait()
    events = leader.driver.ask("events.list", types="scope.completed", limit=1000)["events"]
    assert [event["scopeId"] for event in events][:-1] == old[:remaining] + new


def test_only_further_growth_lowers_the_ceiling_even_after_an_election(leader):
    leader.add_runs(99)
    leader.wait(n1=0.81)
    proposed = leader.proposed
    leader.elect()
    leader.wait(3 * REVIEW_S, n1=0.84)
    assert (leader.records(), leader.proposed) == (90, proposed)
    leader.wait(n1=0.85)
    assert leader.records() == 81


def test_repeated_spikes_cost_one_step(leader):
    leader.add_runs(99)
    for _ in range(10):
        leader.wait(n1=0.9)
        leader.wait(REVIEW_S / 2, n1=0.3)
    assert leader.records() == 90


def test_follower_that_held_two_states_for_a_snapshot_causes_no_purge(leader):
    leader.add_runs(99)
    del leader.shares["n3"]
    leader.wait()
    leader.wait(n3=0.9)
    assert leader.records() == 100
    leader.wait(RETURN_S)
    assert leader.records() == 90


def test_ceiling_is_lowered_from_a_reading_that_has_fallen(leader):
    leader.add_runs(99)
    leader.wait(n1=0.98)
    for _ in range(2):
        leader.wait(REVIEW_S, n1=0.7)
    leader.wait(n1=0.8)
    assert leader.records() == 81


def test_cluster_that_keeps_rejecting_work_purges_slowly_and_leaves_a_minimum(leader):
    leader.add_runs(99)
    leader.wait(n1=1.0)
    leader.wait(REVIEW_S / 2)
    assert leader.records() == 90
    leader.wait(REVIEW_S / 2)
    assert leader.records() == 81
    for _ in range(20):
        leader.wait(REVIEW_S)
    assert leader.records() == 20


def test_ceiling_is_lifted_once_all_voters_have_had_room_for_a_while(leader):
    leader.add_runs(99)
    leader.wait(n3=0.8)
    del leader.shares["n3"]
    for _ in range(3):
        leader.wait(REVIEW_S)
    leader.wait(RETURN_S, n3=0.4)
    leader.wait(REVIEW_S / 2)
    assert leader.ceiling is not None
    leader.wait(REVIEW_S / 2)
    leader.add_runs(99)
    leader.wait()
    assert (leader.ceiling, leader.records()) == (None, 189)


def test_largest_space_is_purged_first_and_growing_spaces_end_up_equal(leader):
    leader.add_space("small")
    leader.add_space("tiny")
    for space, count in (("default", 149), ("small", 39), ("tiny", 9)):
        leader.add_runs(count, space)
    leader.wait(n1=0.8)
    assert [leader.records(space) for space in leader.callers] == [130, 40, 10]
    for _ in range(4):
        leader.add_runs(20)
        leader.add_runs(20, "small")
        leader.wait()
    assert [leader.records(space) for space in leader.callers] == [85, 85, 10]


@pytest.mark.parametrize(
    ("settings", "end"), [({"auto_purge": False}, True), ({"purge_grace_seconds": 86_400}, True), ({}, False)]
)
def test_next_space_makes_room_if_the_largest_cannot(leader, settings, end):
    leader.add_space("large", **settings)
    leader.add_runs(149, "large", end=end)
    leader.add_runs(49)
    leader.wait(n1=0.8)
    assert (leader.records("large"), leader.records()) == (150, 30)


def test_backlog_cannot_take_another_spaces_share_of_the_minimum(leader):
    leader.add_space("backlog")
    leader.driver.do("organizations.create", name="acme", idempotency=("key", bytes(16)))  # stored outside the spaces
    leader.add_runs(30)
    leader.wait(n1=0.8)
    leader.add_runs(120, "backlog", end=False)
    leader.wait(n1=0.99)
    assert leader.records() == 10


def test_runs_in_use_are_skipped_and_do_not_keep_other_spaces_from_making_room(leader):
    leader.add_space("small")
    driver, runs = leader.driver, leader.add_runs(50, end=False)
    budget = driver.do("budgets.create", name="llm", currency="USD", scale=2, limit_minor="100")["id"]
    for run in runs:
        assert not driver.do("budgets.reserve", budget_id=budget, scope_id=run, holder="ann", amount_minor="1").code
        driver.do("scopes.complete", scope_id=run)
    leader.add_runs(49, "small")
    total = leader.records() + 50
    leader.wait(10)
    leader.wait(0, n1=0.8)
    assert (leader.kept(runs), leader.records() + leader.records("small")) == (runs, total * 9 // 10)


@pytest.mark.usefixtures("leader")
def test_nothing_is_purged_before_old_data_is_raised():
    leader = Leader(feature_level=3)
    leader.add_runs(99)
    leader.wait(n1=0.9)
    assert (leader.records(), leader.proposed) == (100, 0)
    leader.driver.raise_feature_level(8)
    leader.wait()
    assert leader.records() == 90


def test_space_reports_the_retention_that_it_achieves(leader):
    def report():
        storage, alerts = leader.driver.ask("ops.storage"), leader.driver.ask("ops.attention")["attention"]
        return storage, [alert["message"] for alert in alerts if alert["kind"] == "RETENTION"]

    for count in (10, *[10] * 8, 9):
        leader.add_runs(count)  # which takes an hour
    storage, alerts = report()
    assert (storage["retention"], storage["retentionSeconds"], alerts) == (
        "ended runs are kept for 7 days",
        604_800,
        [],
    )
    leader.wait(n1=0.8)
    storage, alerts = report()
    assert (storage["retentionSeconds"] // 3600, storage["retentionShortenedBy"]) == (10, "low_memory")
    assert (storage["fullAt"], alerts) == (None, [storage["retention"]])
    assert storage["retention"].startswith("ended runs are kept for 10 hours instead of 7 days, for lack of memory")
    assert storage["forecast"].startswith("the nodes' memory limits the space")
    for auto_purge, expected in ((False, []), (True, alerts)):
        leader.driver.do("spaces.change", space_id=leader.driver.space, settings={"autoPurge": auto_purge})
        assert report()[1] == expected
    for _ in range(2):
        leader.wait(REVIEW_S, n1=0.4)
    storage, alerts = report()
    assert (storage["retentionShortenedBy"], alerts) == ("low_memory", [])
    assert storage["retention"].startswith("ended runs are kept for 7 days, but those older than 10 hours were purged")
    leader.wait(7 * 86_400)
    assert report()[0]["retentionShortenedBy"] is None
