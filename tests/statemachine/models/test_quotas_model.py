"""Check quotas against an independent reference model that keeps every take in a list and recounts it each time.

The model predicts every response and the entry in which each waiter is served, while both clocks jump. The full history
is also checked against each mode's guarantee: no window, interval or bucket exceeds its limit. The driver compares two
replicas after every entry, one of them reloaded from a snapshot, and checks that rejected operations change no state.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result

MODES = ("FIXED", "SLIDING", "TOKEN_BUCKET")
QUOTAS = st.sampled_from((0, 1, 2))
RUNS = st.sampled_from((0, 0, 1))
UNITS = st.sampled_from((1, 1, 2, 3, 4, 5, 6))
STEPS_MS = st.sampled_from((0, 1, 999, 1_000, 2_500, 3_333, 5_000, 9_999, 10_000, 20_000))
HOUR_MS = 3_600_000


@dataclass
class Place:
    waiter: str
    run: str
    units: int
    until_ms: int  # lease time


@dataclass
class Quota:
    mode: str
    limit: int
    window_ms: int
    taken: list[tuple[int, int]] = field(default_factory=list)  # since the settings last changed
    level: Fraction = Fraction(0)  # for a token bucket
    level_ms: int = 0
    line: list[Place] = field(default_factory=list)
    cooldown_ms: int = 0
    changed: bool = False

    def left(self, now_ms: int) -> int:
        if self.mode == "TOKEN_BUCKET":
            level = self.level_at(now_ms)
            return level.numerator // level.denominator
        return max(0, self.limit - sum(units for at_ms, units in self.taken if self.counts(at_ms, now_ms)))

    def counts(self, at_ms: int, now_ms: int) -> bool:
        if self.mode == "FIXED":
            return at_ms // self.window_ms == now_ms // self.window_ms
        return at_ms + self.window_ms > now_ms

    def level_at(self, now_ms: int) -> Fraction:
        return min(Fraction(self.limit), self.level + Fraction(self.limit * (now_ms - self.level_ms), self.window_ms))

    def take(self, units: int, now_ms: int) -> None:
        assert units <= self.left(now_ms)
        self.level, self.level_ms = self.level_at(now_ms) - units, now_ms
        self.taken.append((now_ms, units))

    def gives(self, units: int, now_ms: int) -> bool:
        return self.cooldown_ms <= now_ms and self.left(now_ms) >= units

    def first_gives(self, now_ms: int) -> int:
        """Return the earliest wall time at which the first waiter can be served, by trying every candidate."""
        units = self.line[0].units
        from_ms = max(now_ms, self.cooldown_ms)
        if self.mode == "TOKEN_BUCKET":
            short = (units - self.level_at(from_ms)) * self.window_ms / self.limit
            return from_ms + max(0, -(-short.numerator // short.denominator))
        candidates = [from_ms, (from_ms // self.window_ms + 1) * self.window_ms]
        if self.mode == "SLIDING":
            candidates = [from_ms, *(at_ms + self.window_ms for at_ms, _ in self.taken)]
        return min(at_ms for at_ms in candidates if at_ms >= from_ms and self.left(at_ms) >= units)


class QuotasModel(RuleBasedStateMachine):
    @initialize(
        limits=st.tuples(*[st.sampled_from((1, 3, 5))] * 3),
        windows=st.tuples(*[st.sampled_from((1, 10, 7))] * 3),
        deadline_ms=st.sampled_from((None, None, 15_000)),
    )
    def begin(self, limits: tuple[int, ...], windows: tuple[int, ...], deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        self.quotas: dict[str, Quota] = {}
        for mode, limit, window in zip(MODES, limits, windows, strict=True):
            made = self.driver.do("allowances.create", name=mode, units_limit=limit, window_seconds=window, mode=mode)
            self.quotas[made["id"]] = Quota(
                mode, limit, window * 1000, level=Fraction(limit), level_ms=self.driver.wall_ms
            )
        self.runs: dict[str, int | None] = {}  # run -> wall time of its end
        for deadline in (None, deadline_ms):
            at_ms = None if deadline is None else self.driver.wall_ms + deadline
            made = self.driver.do("scopes.create", deadline=None if at_ms is None else time_text(at_ms))
            self.runs[made["id"]] = at_ms
        self.cancelled: set[str] = set()
        self.ends: dict[str, str] = {}  # by waiter ID
        self.granted: set[str] = set()  # consumptions
        self.wall_ms = self.driver.wall_ms  # the state machine's

    # ------------------------------------------------------------------ effects of time

    def ended(self, run: str) -> str:
        if run in self.cancelled:
            return "SCOPE_CANCELLED"
        at_ms = self.runs[run]
        return "DEADLINE_EXCEEDED" if at_ms is not None and at_ms <= self.wall_ms else ""

    def tick(self) -> None:
        """Process what is due at the next entry's clocks, before its operation."""
        self.wall_ms = max(self.wall_ms, self.driver.wall_ms)
        for quota in self.quotas.values():
            left = []
            for place in quota.line:
                expired = place.until_ms <= self.driver.lease_ms
                if expired or self.ended(place.run):
                    self.ends[place.waiter] = "EXPIRED" if expired else "CANCELLED"
                else:
                    left.append(place)
            quota.line = left
            while quota.line and quota.gives(quota.line[0].units, self.wall_ms):
                place = quota.line.pop(0)
                quota.take(place.units, self.wall_ms)
                self.ends[place.waiter] = "GRANTED"

    def settle(self) -> None:
        """Serve the waiters that an operation has unblocked, which happens in the following entry."""
        self.driver.settle_due()
        self.tick()

    def do(self, name: str, **arguments: Any) -> Result:
        self.tick()
        return self.driver.do(name, **arguments)

    def pick(self, number: int) -> tuple[str, Quota]:
        return list(self.quotas.items())[number]

    # ------------------------------------------------------------------ calls

    def expected(self, quota: Quota, run: str, units: int) -> str:
        error = self.ended(run)
        if error or units > quota.limit:
            return error or "VALIDATION_FAILED"
        if quota.cooldown_ms > self.wall_ms:
            return "ALLOWANCE_COOLDOWN"
        return "" if not quota.line and quota.left(self.wall_ms) >= units else "ALLOWANCE_EXHAUSTED"

    @rule(number=QUOTAS, run=RUNS, units=UNITS, dry=st.booleans())
    def consume(self, number: int, run: int, units: int, dry: bool) -> None:
        quota_id, quota = self.pick(number)
        run_id = list(self.runs)[run]
        call = {"allowance_id": quota_id, "scope_id": run_id, "holder": "h", "units": units, "dry_run": dry}
        result = self.do("allowances.consume", **call)
        assert result.code == self.expected(quota, run_id, units), (result, quota)
        if result.code:
            if result.code.startswith("ALLOWANCE"):
                self.check_hint(result, quota, units)
            return
        if dry:
            assert "consumptionId" not in result
            assert result["remaining"] == quota.left(self.wall_ms) - units
        else:
            quota.take(units, self.wall_ms)
            self.note(result["consumptionId"])
            assert result["remaining"] == quota.left(self.wall_ms)

    def check_hint(self, result: Result, quota: Quota, units: int) -> None:
        at_ms = self.wall_ms + (result.retry_after_ms or 0)
        assert result.retry_after_ms is not None
        if not quota.line:
            quota.line.append(Place("", "", units, 0))
            assert at_ms == quota.first_gives(self.wall_ms), (result, quota)
            quota.line.pop()
        else:
            assert at_ms >= quota.first_gives(self.wall_ms), (result, quota)

    def note(self, consumption: str) -> None:
        assert consumption not in self.granted, "a consumption was issued twice"
        self.granted.add(consumption)

    @rule(number=QUOTAS, run=RUNS, units=UNITS, ttl=st.sampled_from((5, 10, 3600)))
    def wait(self, number: int, run: int, units: int, ttl: int) -> None:
        quota_id, quota = self.pick(number)
        run_id = list(self.runs)[run]
        call = {"allowance_id": quota_id, "scope_id": run_id, "holder": "h", "units": units, "ttl_seconds": ttl}
        result = self.do("allowances.wait", **call)
        expected = self.expected(quota, run_id, units)
        if expected and not expected.startswith("ALLOWANCE"):
            assert result.code == expected
            return
        if not expected:
            assert result["state"] == "GRANTED"
            self.note(result["consumptionId"])
            quota.take(units, self.wall_ms)
            self.ends[result["waiterId"]] = "GRANTED"
            return
        quota.line.append(Place(result["waiterId"], run_id, units, self.driver.lease_ms + ttl * 1000))
        assert (result["state"], result["position"]) == ("WAITING", len(quota.line))

    @precondition(lambda self: any(quota.line for quota in self.quotas.values()) or self.ends)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        known = sorted([place.waiter for quota in self.quotas.values() for place in quota.line] + list(self.ends))
        waiter = data.draw(st.sampled_from(known[-6:]))
        result = self.do("allowances.cancel-waiter", waiter_id=waiter)
        for quota in self.quotas.values():
            if any(place.waiter == waiter for place in quota.line):
                quota.line = [place for place in quota.line if place.waiter != waiter]
                self.ends[waiter] = "CANCELLED"
        assert result["state"] == self.ends[waiter]
        self.settle()

    @rule(number=QUOTAS, seconds=st.sampled_from((1, 4, 12)))
    def cool_down(self, number: int, seconds: int) -> None:
        quota_id, quota = self.pick(number)
        result = self.do("allowances.cool-down", allowance_id=quota_id, seconds=seconds)
        quota.cooldown_ms = max(quota.cooldown_ms, self.wall_ms + seconds * 1000)
        assert result["cooldownUntil"] == time_text(quota.cooldown_ms)

    @rule(number=QUOTAS, limit=st.sampled_from((1, 2, 4, 6)))
    def change(self, number: int, limit: int) -> None:
        quota_id, quota = self.pick(number)
        assert self.do("allowances.change", allowance_id=quota_id, units_limit=limit)["unitsLimit"] == limit
        lacks = quota.limit - quota.level_at(self.wall_ms)
        quota.level, quota.level_ms = max(Fraction(0), limit - lacks), self.wall_ms
        quota.limit, quota.changed = limit, True
        for place in quota.line:
            if place.units > limit:
                self.ends[place.waiter] = "CANCELLED"
        quota.line = [place for place in quota.line if place.units <= limit]
        self.settle()

    @rule(run=st.sampled_from((1,)))
    def cancel_run(self, run: int) -> None:
        run_id = list(self.runs)[run]
        if self.ended(run_id):
            return
        self.do("scopes.cancel", scope_id=run_id)
        if not self.ended(run_id):
            self.cancelled.add(run_id)
        self.settle()
        self.settle()

    @rule(ms=STEPS_MS)
    def time_passes(self, ms: int) -> None:
        """Advance time as with a leader, which processes each due item at its deadline."""
        wall_end_ms = self.driver.wall_ms + ms
        while (due_ms := self.next_due(wall_end_ms)) is not None:
            self.driver.advance(due_ms - self.driver.wall_ms)
            self.do_nothing()
        self.driver.advance(wall_end_ms - self.driver.wall_ms)
        self.do_nothing()

    def next_due(self, end_ms: int) -> int | None:
        wall_ms, lease_ms = self.driver.first.due_wall_ms, self.driver.first.due_lease_ms
        of_lease_ms = None if lease_ms is None else lease_ms - self.driver.lease_ms + self.driver.wall_ms
        due = [max(at_ms, self.driver.wall_ms) for at_ms in (wall_ms, of_lease_ms) if at_ms is not None]
        return min((at_ms for at_ms in due if at_ms <= end_ms), default=None)

    def do_nothing(self) -> None:
        self.tick()
        self.driver.apply()
        self.settle()

    @rule(hours=st.sampled_from((-1, 1)), first=st.booleans())
    def wall_clock_jumps(self, hours: int, first: bool) -> None:
        """Shift the leader's wall clock by an hour. The state machine's clock never goes back."""
        if first:
            self.driver.wall_ms = max(0, self.driver.wall_ms + hours * HOUR_MS)
            self.do_nothing()

    # ------------------------------------------------------------------ invariants

    @invariant()
    def every_place_is_as_it_was_promised(self) -> None:
        if not hasattr(self, "quotas"):
            return
        self.do_nothing()
        for quota_id, quota in self.quotas.items():
            view = self.driver.ask("allowances.get", allowance_id=quota_id)
            assert (view["remaining"], view["waiting"]) == (quota.left(self.wall_ms), len(quota.line)), (view, quota)
            for position, place in enumerate(quota.line, start=1):
                found = self.driver.ask("allowances.get-waiter", waiter_id=place.waiter)
                assert (found["state"], found["position"]) == ("WAITING", position)
        for waiter, end in self.ends.items():
            found = self.driver.ask("allowances.get-waiter", waiter_id=waiter)
            assert (found["state"], "consumptionId" in found) == (end, end == "GRANTED")

    @invariant()
    def nobody_gives_more_than_it_may(self) -> None:
        for quota in getattr(self, "quotas", {}).values():
            if not quota.changed:
                for interval, limit in self.bounds(quota):
                    assert sum(units for at_ms, units in quota.taken if at_ms in interval) <= limit, quota

    def bounds(self, quota: Quota) -> Iterator[tuple[range, Fraction | int]]:
        for start_ms, _ in quota.taken:
            if quota.mode == "FIXED":
                window_start = start_ms // quota.window_ms * quota.window_ms
                yield range(window_start, window_start + quota.window_ms), quota.limit
            elif quota.mode == "SLIDING":
                yield range(start_ms, start_ms + quota.window_ms), quota.limit
            else:
                for end_ms in sorted({at_ms for at_ms, _ in quota.taken if at_ms >= start_ms}):
                    filled = Fraction(quota.limit * (end_ms - start_ms), quota.window_ms)
                    yield range(start_ms, end_ms + 1), quota.limit + filled


TestQuotas = pytest.mark.slow(QuotasModel.TestCase)
