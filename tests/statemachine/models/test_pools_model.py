"""Check pools against an independent reference model that predicts every response and query, using both clocks.

The driver also compares two replicas after every entry, one of them reloaded from a snapshot, and checks that rejected
operations change no state.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result

HOLD_MAX_MS = 40_000
SIGNAL_MS = 10_000
FORGET_MS = 300_000
TOTALS = (3, 5)
POOLS = st.sampled_from((0, 0, 0, 1))
RUNS = st.sampled_from((0, 0, 0, 1))
UNITS = st.sampled_from((1, 1, 2, 3, 6))
SECONDS = st.sampled_from((1, 5, 30))
HOLDERS = st.sampled_from(("ann", "bob"))
STEPS_MS = st.sampled_from((0, 1, 999, 1_000, 4_999, 5_000, 9_999, 10_000, 30_000, 300_000))
WHICH = st.integers(0, 50)


@dataclass
class Held:
    id: str
    token: str
    run: str
    units: int
    generation: int
    seconds: int
    acquired_ms: int
    until_ms: int
    waiter: str = ""
    ended: str = ""
    returned: Any = None
    ended_ms: int = 0


@dataclass
class Place:
    waiter: str
    run: str
    holder: str
    units: int
    until_ms: int
    seconds: int = 0  # for a waiter whose acquire request is still open
    signalled_until_ms: int | None = None
    check_at_ms: int | None = None  # when a signalled waiter starts a probe, or a probed one becomes absent
    absent: bool = False

    def due_ms(self) -> int:
        return self.until_ms if self.signalled_until_ms is None else self.signalled_until_ms


@dataclass
class Pool:
    total: int
    generation: int = 0
    grants: list[Held] = field(default_factory=list)
    line: list[Place] = field(default_factory=list)
    probed_until_ms: int = 0

    def present(self) -> list[Place]:
        return [place for place in self.line if not place.absent]

    def in_use(self) -> int:
        return sum(grant.units for grant in self.grants if not grant.ended)

    def waiting(self) -> bool:
        return any(place.signalled_until_ms is None for place in self.present())

    def aside(self) -> int:
        return sum(place.units for place in self.line if place.signalled_until_ms is not None)


class PoolsModel(RuleBasedStateMachine):
    @initialize(deadline_ms=st.sampled_from([None, 20_000]))
    def begin(self, deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        self.driver.space = self.driver.new_space("model", max_hold_seconds=HOLD_MAX_MS // 1000)
        self.driver.actor = self.driver.key("worker", "work", "read", "resource_config")
        self.runs: dict[str, tuple[int | None, bool]] = {}  # deadline, cancelled
        for deadline in (None, deadline_ms):
            at_ms = None if deadline is None else self.driver.wall_ms + deadline
            made = self.driver.do("scopes.create", deadline=None if at_ms is None else time_text(at_ms))
            self.runs[made["id"]] = (at_ms, False)
        self.pools = {
            str(self.driver.do("permits.create", name=f"p{total}", units=total)["id"]): Pool(total) for total in TOTALS
        }
        self.waits: list[tuple[str, Result]] = []  # waiting acquires and their pools
        self.places: dict[str, str] = {}  # all waiters from `wait` and their pools
        self.skipped: set[str] = set()  # waiters that were absent and returned
        self.ends: dict[str, tuple[str, str]] = {}  # their outcomes and grants

    # ------------------------------------------------------------------ expected behaviour

    def now(self) -> int:
        return self.driver.lease_ms

    def ended(self, run: str) -> str:
        deadline_ms, cancelled = self.runs[run]
        if cancelled:
            return "SCOPE_CANCELLED"
        return "DEADLINE_EXCEEDED" if deadline_ms is not None and deadline_ms <= self.driver.wall_ms else ""

    def tick(self) -> None:
        """Process what is due by now."""
        for pool in self.pools.values():
            self.probe(pool)
            for place in list(pool.line):
                if self.ended(place.run):
                    self.leave(pool, place, "CANCELLED")
                elif place.due_ms() <= self.now():
                    self.leave(pool, place, "EXPIRED")
            for grant in list(pool.grants):
                if not grant.ended and grant.until_ms <= self.now():
                    self.end(grant, "LAPSED")
                elif grant.ended and grant.ended_ms + FORGET_MS <= self.now():
                    pool.grants.remove(grant)
            self.hand_out(pool)

    def probe(self, pool: Pool) -> None:
        """Within one millisecond, leases expire first, then probes run, then waiters time out."""
        for place in [place for place in pool.line if place.check_at_ms == self.now()]:
            for grant in pool.grants:
                if not grant.ended and grant.until_ms <= self.now():
                    self.end(grant, "LAPSED")
                    self.hand_out(pool)
            place.check_at_ms = None
            if place.signalled_until_ms is None:
                place.absent = True
            elif pool.probed_until_ms < self.now():
                pool.probed_until_ms = self.now() + SIGNAL_MS // 2
                for other in pool.present():
                    if other.signalled_until_ms is None:
                        other.check_at_ms = pool.probed_until_ms

    def confirm(self, pool: Pool, waiter: str) -> None:
        for place in pool.line:
            if place.waiter == waiter and place.signalled_until_ms is None:
                if place.absent:
                    self.skipped.add(waiter)
                place.absent, place.check_at_ms = False, None
        self.hand_out(pool)

    def hand_out(self, pool: Pool) -> None:
        """Signal waiters in FIFO order, up to the first that does not fit."""
        for place in pool.present():
            if place.signalled_until_ms is not None or place.until_ms <= self.now():
                continue
            if place.check_at_ms is not None or place.units > pool.total - pool.in_use() - pool.aside():
                return
            place.signalled_until_ms = self.now() + SIGNAL_MS
            place.check_at_ms = self.now() + SIGNAL_MS // 2

    def end(self, grant: Held, how: str, returned: Any = None) -> None:
        grant.ended, grant.returned, grant.ended_ms = how, returned, self.now()

    def leave(self, pool: Pool, place: Place, how: str, grant: str = "") -> None:
        pool.line.remove(place)
        if not place.seconds:
            self.ends[place.waiter] = (how, grant)

    def granted(self, result: Result, pool_id: str, run: str, units: int, seconds: int, waiter: str = "") -> None:
        assert result.status == 201, result
        pool = self.pools[pool_id]
        pool.generation += 1
        until_ms = self.now() + seconds * 1000
        assert all(result["token"] != grant.token for one in self.pools.values() for grant in one.grants)
        assert result.body == {
            "grantId": result["grantId"],
            "permitId": pool_id,
            "scopeId": run,
            "token": result["token"],
            "generation": pool.generation,
            "units": units,
            "leaseExpiresAt": self.until_text(until_ms),
        }
        pool.grants.append(
            Held(
                id=result["grantId"],
                token=result["token"],
                run=run,
                units=units,
                generation=pool.generation,
                seconds=seconds,
                acquired_ms=self.now(),
                until_ms=until_ms,
                waiter=waiter,
            )
        )
        assert pool.in_use() <= pool.total

    def until_text(self, until_ms: int) -> str:
        return time_text(self.driver.wall_ms + until_ms - self.now())

    def pick(self, number: int) -> tuple[str, Pool]:
        return list(self.pools.items())[number]

    def settle(self) -> None:
        """Process all due work, as a cluster does, before the next step is checked."""
        self.tick()
        self.driver.apply()
        self.driver.settle_due()

    # ------------------------------------------------------------------ acquiring

    @rule(number=POOLS, run=RUNS, units=UNITS, holder=HOLDERS, seconds=SECONDS, wait_ms=st.sampled_from((0, 0, 6_000)))
    def acquire(self, number: int, run: int, units: int, holder: str, seconds: int, wait_ms: int) -> None:
        pool_id, pool = self.pick(number)
        run_id = list(self.runs)[run]
        result = self.driver.do(
            "permits.acquire",
            permit_id=pool_id,
            scope_id=run_id,
            units=units,
            holder=holder,
            holder_session="s1",
            lease_seconds=seconds,
            wait_ms=wait_ms,
        )
        if self.ended(run_id):
            assert result.code == self.ended(run_id)
        elif units > pool.total:
            assert result.code == "VALIDATION_FAILED"
        elif not pool.waiting() and units <= pool.total - pool.in_use() - pool.aside():
            self.granted(result, pool_id, run_id, units, seconds)
        elif wait_ms:
            assert result.status == 202
            waiter = result["waiterId"]
            pool.line.append(Place(waiter, run_id, holder, units, self.now() + wait_ms, seconds))
            self.waits.append((pool_id, result))
        else:
            self.check_full(result, pool)

    def check_full(self, result: Result, pool: Pool) -> None:
        assert result.code == "CAPACITY_UNAVAILABLE", result
        assert result.details == {
            "unitsTotal": pool.total,
            "unitsInUse": pool.in_use(),
            "unitsAvailable": max(0, pool.total - pool.in_use() - pool.aside()),
            "waiting": len(pool.present()),
        }
        ends = [grant.until_ms - self.now() for grant in pool.grants if not grant.ended]
        assert result.retry_after_ms in (0, min(ends, default=SIGNAL_MS))

    @rule(number=POOLS, run=RUNS, units=UNITS, ttl=st.sampled_from((5, 60)))
    def wait(self, number: int, run: int, units: int, ttl: int) -> None:
        pool_id, pool = self.pick(number)
        run_id = list(self.runs)[run]
        result = self.driver.do(
            "permits.wait", permit_id=pool_id, scope_id=run_id, units=units, holder="cem", ttl_seconds=ttl
        )
        if self.ended(run_id):
            assert result.code == self.ended(run_id)
        elif units > pool.total:
            assert result.code == "VALIDATION_FAILED"
        else:
            assert result.status == 201
            place = Place(result["waiterId"], run_id, "cem", units, self.now() + ttl * 1000)
            pool.line.append(place)
            self.hand_out(pool)
            self.places[place.waiter] = pool_id
            self.check_place(result, pool, place)

    @precondition(lambda self: self.places)
    @rule(
        which=WHICH, signalled=st.booleans(), more=st.sampled_from((0, 0, 0, 1)), run=st.sampled_from((None, None, 0))
    )
    def come_back(self, which: int, signalled: bool, more: int, run: int | None) -> None:
        """Acquire with a waiter ID, usually that of a signaled waiter."""
        ready = [p.waiter for pool in self.pools.values() for p in pool.line if p.signalled_until_ms and not p.seconds]
        among = ready if signalled and ready else list(self.places)
        waiter = among[which % len(among)]
        pool_id = self.places[waiter]
        pool = self.pools[pool_id]
        place = next((place for place in pool.line if place.waiter == waiter), None)
        run_id = list(self.runs)[run or 0] if run is not None or place is None else place.run
        units = None if place is None else place.units + more
        result = self.driver.do(
            "permits.acquire",
            permit_id=pool_id,
            scope_id=run_id,
            holder="cem",
            holder_session="s2",
            lease_seconds=5,
            waiter_id=waiter,
            units=units,
        )
        if self.ended(run_id):
            assert result.code == self.ended(run_id)
        elif place is None or place.signalled_until_ms is None or place.run != run_id:
            assert result.code == "CAPACITY_UNAVAILABLE"
        elif more:
            assert result.code == "VALIDATION_FAILED"
        else:
            self.leave(pool, place, "ACQUIRED", result["grantId"])
            self.granted(result, pool_id, run_id, place.units, 5, waiter)

    @precondition(lambda self: self.waits)
    @rule(which=WHICH, leave=st.sampled_from((False, False, True)))
    def resume(self, which: int, leave: bool) -> None:
        """Resume an open acquire, as a node does."""
        pool_id, waiting = self.waits[which % len(self.waits)]
        pool, waiter = self.pools[pool_id], waiting["waiterId"]
        place = next((place for place in pool.line if place.waiter == waiter), None)
        result = self.driver.resume(waiting, leave=leave)
        if not leave:
            self.confirm(pool, waiter)
        had = next((g for g in pool.grants if g.waiter == waiter and not g.ended), None)
        if self.ended(waiting["scopeId"]):
            assert result.code == self.ended(waiting["scopeId"])
        elif leave:
            if place is not None:
                self.leave(pool, place, "CANCELLED")
                self.hand_out(pool)
            assert result.code == "CAPACITY_UNAVAILABLE"
        elif place is not None and place.signalled_until_ms is None:
            assert (result.status, result.body) == (202, waiting.body)
        elif place is not None:
            self.leave(pool, place, "ACQUIRED")
            self.granted(result, pool_id, place.run, place.units, place.seconds, waiter)
        elif had is not None:
            assert (result["grantId"], result["token"]) == (had.id, had.token)
        else:
            self.check_full(result, pool)

    @precondition(lambda self: self.places)
    @rule(which=WHICH)
    def poll(self, which: int) -> None:
        waiter = list(self.places)[which % len(self.places)]
        assert self.driver.do("permit-waiters.confirm", waiter_id=waiter).status == 200
        self.confirm(self.pools[self.places[waiter]], waiter)

    @precondition(lambda self: self.places)
    @rule(which=WHICH)
    def cancel(self, which: int) -> None:
        waiter = list(self.places)[which % len(self.places)]
        pool = self.pools[self.places[waiter]]
        place = next((place for place in pool.line if place.waiter == waiter), None)
        result = self.driver.do("permit-waiters.cancel", waiter_id=waiter)
        if place is not None:
            self.leave(pool, place, "CANCELLED")
            self.hand_out(pool)
        assert result.status == 200
        assert result["state"] == self.ends[waiter][0]

    # ------------------------------------------------------------------ holding

    def tokens(self) -> list[Held]:
        return [grant for pool in self.pools.values() for grant in pool.grants]

    @precondition(lambda self: self.tokens())
    @rule(which=WHICH, seconds=st.none() | SECONDS)
    def renew(self, which: int, seconds: int | None) -> None:
        grant = self.tokens()[which % len(self.tokens())]
        result = self.driver.do("grants.renew", grant_id=grant.id, token=grant.token, lease_seconds=seconds)
        if grant.ended:
            assert result.code == "STALE_CLAIM"
        elif self.ended(grant.run):
            assert result.code == self.ended(grant.run)
        elif self.now() - grant.acquired_ms >= HOLD_MAX_MS:
            assert result.code == "LEASE_RENEWALS_EXHAUSTED"
        else:
            grant.seconds = seconds or grant.seconds
            grant.until_ms = self.now() + grant.seconds * 1000
            expected = {"leaseExpiresAt": self.until_text(grant.until_ms), "generation": grant.generation}
            assert result.body == expected

    @precondition(lambda self: self.tokens())
    @rule(which=WHICH, observation=st.sampled_from([None, {"n": 1}]), other=st.sampled_from((False, False, True)))
    def release(self, which: int, observation: Any, other: bool) -> None:
        grants = self.tokens()
        grant = grants[which % len(grants)]
        path = grants[(which + 1) % len(grants)].id if other else grant.id
        result = self.driver.do("grants.release", grant_id=path, token=grant.token, observation=observation)
        if path != grant.id:
            assert result.code == "STALE_CLAIM"
        elif not grant.ended:
            assert result.body == {"released": True}
            self.end(grant, "RELEASED", (observation,))
            for pool in self.pools.values():
                self.hand_out(pool)
        elif grant.returned == (observation,):
            assert result.body == {"released": True}
            assert not self.driver.applied.touched
        else:
            assert result.code == "STALE_CLAIM"

    @rule(number=POOLS, total=st.integers(1, 6))
    def resize(self, number: int, total: int) -> None:
        pool_id, pool = self.pick(number)
        self.driver.do("permits.resize", permit_id=pool_id, units=total)
        pool.total = total
        for place in reversed(pool.line):  # withdraw excess reservations, last waiter first
            if pool.in_use() + pool.aside() > total and place.signalled_until_ms is not None:
                place.signalled_until_ms = place.check_at_ms = None
                if place.until_ms <= self.now():
                    self.leave(pool, place, "EXPIRED")
        for place in [place for place in pool.line if place.units > total]:
            self.leave(pool, place, "CANCELLED")
        self.hand_out(pool)
        self.settle()

    # ------------------------------------------------------------------ time and runs

    @rule(lease_ms=STEPS_MS, wall_ms=STEPS_MS)
    def let_time_pass(self, lease_ms: int, wall_ms: int) -> None:
        until_ms = self.now() + lease_ms
        while checks := [
            place.check_at_ms
            for pool in self.pools.values()
            for place in pool.line
            if place.check_at_ms is not None and place.check_at_ms <= until_ms
        ]:
            for self.driver.lease_ms in (min(checks) - 1, min(checks)):
                self.settle()
        self.driver.lease_ms = until_ms
        self.driver.wall_ms += wall_ms
        self.settle()

    @rule(number=POOLS, run=RUNS)
    def stall_the_queue(self, number: int, run: int) -> None:
        for units in (2, 2, 1, 1):
            self.wait(number, run, units, 60)
        self.let_time_pass(SIGNAL_MS // 2, 0)

    @rule(run=RUNS, sure=st.integers(0, 9))
    def cancel_run(self, run: int, sure: int) -> None:
        if sure:
            return
        run_id = list(self.runs)[run]
        self.driver.do("scopes.cancel", scope_id=run_id)
        if not self.ended(run_id):
            self.runs[run_id] = (None, True)
        self.settle()

    # ------------------------------------------------------------------ invariants

    @invariant()
    def readers_see_who_holds_what(self) -> None:
        for pool_id, pool in getattr(self, "pools", {}).items():
            seen = self.driver.ask("permits.get", permit_id=pool_id).body
            live = [grant for grant in pool.grants if not grant.ended]
            assert {(row["id"], row["units"], row["generation"]) for row in seen["grants"]} == {
                (grant.id, grant.units, grant.generation) for grant in live
            }
            assert all("token" not in row for row in seen["grants"])
            assert seen["unitsInUse"] == pool.in_use() == sum(row["units"] for row in seen["grants"])
            assert seen["unitsAvailable"] == max(0, pool.total - pool.in_use() - pool.aside())
            assert (seen["units"], seen["waiting"], seen["grantCount"]) == (pool.total, len(pool.present()), len(live))
            assert pool.aside() == 0 or pool.in_use() + pool.aside() <= pool.total

    @invariant()
    def readers_see_who_waits(self) -> None:
        for waiter, pool_id in getattr(self, "places", {}).items():
            seen = self.driver.ask("permit-waiters.get", waiter_id=waiter)
            pool = self.pools[pool_id]
            place = next((place for place in pool.line if place.waiter == waiter), None)
            if place is not None:
                self.check_place(seen, pool, place)
                continue
            state, grant = self.ends[waiter]
            assert (seen["state"], seen["position"]) == (state, 0)
            assert seen.body.get("grantId", "") == grant

    @invariant()
    def nobody_is_overtaken(self) -> None:
        """Readers see all signaled waiters ahead of all others."""
        for pool in getattr(self, "pools", {}).values():
            states = []
            for place in pool.present():
                if not place.seconds and place.waiter not in self.skipped:
                    states.append(self.driver.ask("permit-waiters.get", waiter_id=place.waiter)["state"])
            assert states == sorted(states)  # SIGNALED, then WAITING

    def check_place(self, seen: Result, pool: Pool, place: Place) -> None:
        state = "WAITING" if place.signalled_until_ms is None else "SIGNALED"
        assert (seen["state"], seen["units"], seen["holder"]) == (state, place.units, place.holder)
        assert seen["position"] == 1 + sum(not one.absent for one in pool.line[: pool.line.index(place)])
        assert seen["expiresAt"] == self.until_text(place.due_ms())


TestPools = pytest.mark.slow(PoolsModel.TestCase)
