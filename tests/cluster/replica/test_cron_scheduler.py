"""A cron timer fires exactly once for each scheduled time, across leader changes."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from hashlib import sha256
from typing import Any

import pytest

from runstate_cluster.replica.schedulers.cron_scheduler import BATCH_SIZE, RETRY_S, SCHEDULE_APPENDED
from runstate_statemachine.machine import Outcome
from runstate_statemachine.primitives.timers.cron_scheduling import awaiting_schedule
from runstate_statemachine.primitives.timers.state import FIRINGS, TIMERS, Firing, Timer, next_fire_ms
from runstate_statemachine.schema.log_entry import OPERATOR, decode_entry, decode_operation, encode_operation
from tests.cluster_simulation.harness.cluster import WALL_MS, SimulatedCluster, simulate
from tests.cluster_simulation.harness.node import SimulatedNode
from tests.cluster_simulation.harness.single_node import SingleNode, alone
from tests.cluster_simulation.test_random import EARLY

pytestmark = pytest.mark.slow

MINUTE_MS = 60_000
SLOWDOWN = 10  # a heartbeat every 0.5 s, and an election within 6 s
ACTOR = sha256(b"secret").digest()


def full_minute(after: float) -> int:
    """Return the wall time of the first full minute after this loop time."""
    wall_ms = WALL_MS + int(after * 1000)
    return wall_ms - wall_ms % MINUTE_MS + MINUTE_MS


class Clockwork:
    """A space with cron timers in a simulated cluster."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.first_ms = full_minute(cluster.loop.now + 2)
        self.space = ""
        self.run = ""

    async def begin(self) -> None:
        self.space = (await self.do("spaces.create", OPERATOR, name="s"))["id"]
        key = b64encode(ACTOR).decode()
        await self.do("spaces.create-key", OPERATOR, spaceId=self.space, hash=key, permissions=["read", "work"])
        self.run = (await self.do("scopes.create"))["id"]

    async def do(self, name: str, actor: bytes = ACTOR, /, **arguments: Any) -> Any:
        node = await self.cluster.elected()
        space = "" if actor == OPERATOR else self.space
        operation = encode_operation(name, space, actor, 0, None, json.dumps(arguments).encode())
        outcome: Outcome = await node.running.propose(operation, urgent=False, deadline=self.cluster.loop.now + 8)
        assert outcome.status < 300, outcome.body
        return json.loads(outcome.body)

    async def arm(self, missed: str, cron: str = "* * * * *", **more: Any) -> str:
        """Create a timer that first fires at the next full minute, and return its ID."""
        call = {"scopeId": self.run, "cron": cron, "missed": missed, "firstMs": self.first_ms, **more}
        return str((await self.do("timers.create", **call))["id"])

    def firings(self, timer: str) -> list[Firing]:
        """Return the unacked firings, as seen by a running node."""
        (node, *_) = self.cluster.alive
        return [firing for firing in node.running.machine.store.rows(FIRINGS).all() if firing.timer_id == timer]

    def minutes(self, timer: str) -> list[int]:
        """The times that fired and were not acked, in minutes from the first one on."""
        return sorted((firing.fire_at_ms - self.first_ms) // MINUTE_MS for firing in self.firings(timer))

    def record(self, timer: str, node: SimulatedNode | None = None) -> Timer:
        running = (node or self.cluster.alive[0]).running
        return running.machine.store.rows(TIMERS)[timer]

    async def until_minute(self, minute: int, more_s: float = 0.2) -> None:
        until = (self.first_ms - WALL_MS) / 1000 + 60 * minute + more_s
        await asyncio.sleep(until - self.cluster.loop.now)

    async def settle(self) -> None:
        for node in self.cluster.nodes.values():
            if node.replica is None:
                await node.start()
        await self.cluster.until(self.cluster.settled, 20)
        self.cluster.check_log()


def test_fires_once_per_minute_without_delay() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timer = await clockwork.arm("CATCH_UP")
        await clockwork.until_minute(2)
        assert clockwork.minutes(timer) == list(range(3))
        assert all(firing.fired_at_ms - firing.fire_at_ms < 100 for firing in clockwork.firings(timer))
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


def test_skip_policy_fires_again_only_after_an_ack() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timer = await clockwork.arm("SKIP")
        await clockwork.until_minute(0)
        leader = await cluster.elected()
        rested_at = leader.core.state.last_index
        await clockwork.until_minute(5)
        assert clockwork.minutes(timer) == [0]
        written = leader.core.state.last_index - rested_at
        assert written <= 5, "only the state hash checkpoint of each minute is expected"
        (firing,) = clockwork.firings(timer)
        await clockwork.do("timers.ack", timerId=timer, token=firing.token)
        await clockwork.until_minute(6)
        assert clockwork.minutes(timer) == [6]
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


@pytest.mark.parametrize("seed", range(1, 3))
def test_next_leader_schedules_a_timer_after_a_crash(seed: int) -> None:
    """The leader has computed the next time, but its entry is either on no disk or uncommitted on a follower."""

    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timer = await clockwork.arm("CATCH_UP")
        deaths = 0
        for minute in range(6):
            await clockwork.until_minute(minute, -5.0)
            leader = await cluster.elected()
            late_s = 0.001 * (minute // 2)

            def die(point: str, leader: SimulatedNode = leader, late_s: float = late_s) -> None:
                cluster.may_end.add(leader.id)
                if late_s:
                    cluster.loop.call_later(late_s, lambda: leader.replica and leader.crash())
                else:
                    leader.kill()

            if minute % 2 == 0:
                leader.core._failpoints.arm(SCHEDULE_APPENDED, die)
            await clockwork.until_minute(minute, 10.0)
            if minute % 2 == 0:
                deaths += leader.replica is None
                await leader.start()
        await clockwork.until_minute(6)
        assert deaths == 3
        assert clockwork.minutes(timer) == list(range(7))
        await clockwork.settle()

    simulate(scenario, seed=seed, slowdown=SLOWDOWN)


def test_leadership_transfers_do_not_duplicate_firings() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timer = await clockwork.arm("CATCH_UP")
        for minute in range(4):
            await clockwork.until_minute(minute, -0.005)
            leader = await cluster.elected()
            await leader.running.transfer(None, cluster.loop.now + 5)
        await clockwork.until_minute(4)
        assert clockwork.minutes(timer) == list(range(5))
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


def test_hour_long_outage_is_caught_up_or_skipped() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        catches_up, skips = await clockwork.arm("CATCH_UP"), await clockwork.arm("SKIP")
        await clockwork.until_minute(0, -5)
        for node in cluster.nodes.values():
            node.crash()
        await clockwork.until_minute(59)
        for node in cluster.nodes.values():
            await node.start()
        await cluster.elected()
        begun = cluster.loop.now
        await cluster.until(lambda: len(clockwork.minutes(catches_up)) == 60)
        assert cluster.loop.now - begun < 3.0, "catch-up must not be limited to one firing per heartbeat"
        assert clockwork.minutes(catches_up) == list(range(60))
        assert clockwork.minutes(skips) == [0]
        (firing,) = clockwork.firings(skips)
        await clockwork.do("timers.ack", timerId=skips, token=firing.token)
        await clockwork.until_minute(60)
        assert (clockwork.minutes(catches_up)[-1], clockwork.minutes(skips)) == (60, [60])
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


def test_timers_continue_after_a_snapshot_install() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timers = [await clockwork.arm(missed) for missed in ("CATCH_UP", "SKIP", "CATCH_UP")]
        leader = await cluster.elected()
        late = next(node for node in cluster.nodes.values() if node is not leader)
        last = late.core.state.last_index
        late.crash()
        await clockwork.until_minute(2)
        for number in range(60):
            await cluster.write(leader.id, b"%d" % number)
            await asyncio.sleep(0.05)
        await cluster.until(
            lambda: all(node.core.state.first_index > last + 1 for node in cluster.alive), 60, "the log is trimmed"
        )
        await late.start()
        await cluster.until(lambda: cluster.installs > 0)
        await cluster.until(cluster.settled)
        for node in cluster.nodes.values():
            if node is not late:
                node.crash()
        assert not late.core.is_active_leader()
        others = [node for node in cluster.nodes.values() if node is not late]
        await others[0].start()
        (firing,) = clockwork.firings(timers[1])
        await clockwork.do("timers.ack", timerId=timers[1], token=firing.token)
        minute = 1 + int((cluster.loop.now - (clockwork.first_ms - WALL_MS) / 1000) // 60)
        await clockwork.until_minute(minute)
        assert [clockwork.minutes(timer) for timer in timers] == [
            list(range(minute + 1)),
            [minute],
            list(range(minute + 1)),
        ]
        await clockwork.settle()

    simulate(scenario, limits=EARLY, slowdown=SLOWDOWN)


def test_many_timers_are_scheduled_in_bounded_entries() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timers = [await clockwork.arm("CATCH_UP") for _ in range(3 * BATCH_SIZE + 1)]
        await clockwork.until_minute(1, 1.0)
        assert {tuple(clockwork.minutes(timer)) for timer in timers} == {(0, 1)}
        told = [
            [decode_operation(operation).name for operation in decode_entry(command[1:]).operations].count(
                "timers.schedule"
            )
            for _, command in cluster.log("n1")
            if command[0] != 1
        ]
        assert max(told) == BATCH_SIZE
        assert sum(told) == 2 * len(timers), "each time must be proposed once"
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


def test_timer_without_a_next_time_is_cancelled() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        timer = await clockwork.arm("CATCH_UP", "0 0 */20 * 1L")
        await clockwork.until_minute(0)
        assert clockwork.record(timer).state == "CANCELLED"
        assert clockwork.minutes(timer) == [0]
        await clockwork.settle()

    simulate(scenario, slowdown=SLOWDOWN)


def test_unparsable_expression_is_retried_without_blocking_other_timers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The timer was created through a node with another release or other time zone data."""

    async def scenario(cluster: SimulatedCluster) -> None:
        clockwork = Clockwork(cluster)
        await clockwork.begin()
        strange = [await clockwork.arm("CATCH_UP", "@never"), await clockwork.arm("CATCH_UP", timeZone="Mars/Olympus")]
        timer = await clockwork.arm("CATCH_UP")
        await clockwork.until_minute(2)
        assert clockwork.minutes(timer) == [0, 1, 2]
        leader = await cluster.elected()
        assert [one.id for one in awaiting_schedule(leader.running.machine.store)] == strange
        written, turns = leader.core.state.last_index, leader.running.metrics.turn_seconds.count
        await asyncio.sleep(RETRY_S / 4)
        assert leader.core.state.last_index - written <= 1
        assert leader.running.metrics.turn_seconds.count - turns < 2_000, "the leader must not retry continuously"
        monkeypatch.setattr("runstate_cluster.replica.schedulers.cron.FIELDS", 1)
        monkeypatch.setattr(
            "runstate_cluster.replica.schedulers.cron.CronSim", lambda cron, after: iter([after.replace(year=2030)])
        )
        await asyncio.sleep(RETRY_S)
        assert next_fire_ms(clockwork.record(strange[0])) is not None
        await cluster.until(cluster.settled)

    simulate(scenario, slowdown=SLOWDOWN)


def test_next_time_is_proposed_once_after_the_firing_commits() -> None:
    async def scenario(node: SingleNode) -> None:
        await node.lead()

        async def done(name: str, actor: bytes, space: str, /, **arguments: Any) -> Any:
            operation = encode_operation(name, space, actor, 0, None, json.dumps(arguments).encode())
            proposal = asyncio.ensure_future(node.replica.propose(operation, urgent=False, deadline=node.loop.now + 5))
            await node.turn()
            node.acknowledge("n2")
            return json.loads((await proposal).body)

        space = (await done("spaces.create", OPERATOR, "", name="s"))["id"]
        key = b64encode(ACTOR).decode()
        await done("spaces.create-key", OPERATOR, "", spaceId=space, hash=key, permissions=["work"])
        run = (await done("scopes.create", ACTOR, space))["id"]
        engine = node.core.state
        call = {
            "scopeId": run,
            "cron": "* * * * *",
            "missed": "CATCH_UP",
            "firstMs": full_minute(node.loop.now) - 60 * MINUTE_MS,
        }
        await done("timers.create", ACTOR, space, **call)
        await asyncio.sleep(0.005)
        asked_at = engine.last_index
        ((last, _, _),) = engine.records(asked_at, 1, 1 << 20)
        assert [decode_operation(one).name for one in decode_entry(last[1:]).operations] == ["timers.schedule"]
        for _ in range(20):
            await asyncio.sleep(0.01)
            assert engine.last_index == asked_at, "the proposal is in flight"
        node.acknowledge("n2")
        await asyncio.sleep(0.005)
        assert engine.last_index == asked_at + 1, "the following times are due as well"

    alone(scenario)
