"""Check recurring timers against an independent reference model that computes each time from the previous one.

The test acts as the leader, and sends duplicate and delayed proposals. The event history is also checked: no time fires
twice, early or in an ended run; CATCH_UP skips no time while it has capacity; and each firing is acked at most once.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.core.events import events_after
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
CRON = "*/5 * * * *"
CRON_MS = 300_000
BACK = st.sampled_from((1, 1, 2, 3, 4))
STEPS_MS = st.sampled_from((1, 999, 4_000, 5_000, 15_000, 60_000, 299_999, 300_000, 3_600_000, DAY_MS, WEEK_MS))


@dataclass
class Series:
    """A recurring timer. `waiting` has (scheduled time, firing time, token) for each unacked firing."""

    run: str
    every_ms: int | None
    catches_up: bool
    last_ms: int
    next_ms: int | None
    asked_ms: int | None = None
    ended: bool = False
    waiting: list[tuple[int, int, str]] = field(default_factory=list)
    acked: list[str] = field(default_factory=list)
    gone: list[str] = field(default_factory=list)

    @property
    def most(self) -> int:
        return 100 if self.catches_up else 1

    def go_on(self, after_ms: int) -> None:
        """Advance to the first occurrence after `after_ms`. For a cron timer, wait for the leader to schedule it."""
        if self.every_ms is None:
            self.next_ms, self.asked_ms = None, after_ms
            return
        self.next_ms = self.last_ms
        while self.next_ms <= after_ms:
            self.next_ms += self.every_ms


class RecurringTimersModel(RuleBasedStateMachine):
    @initialize()
    def begin(self) -> None:
        self.driver = Driver(reload_every=3)
        self.driver.do("spaces.change", space_id=self.driver.space, settings={"eventDays": 3650})
        self.runs = [str(self.driver.do("scopes.create")["id"]) for _ in range(2)]
        self.over: set[str] = set()
        self.series: dict[str, Series] = {}
        self.fired: dict[str, list[int]] = defaultdict(list)

    # ------------------------------------------------------------------ effects of time

    @property
    def now_ms(self) -> int:
        return self.driver.wall_ms

    def turn(self) -> None:
        """Process everything that is due, in time order."""
        while True:
            due: list[tuple[int, str, str]] = []
            for timer, one in self.series.items():
                if one.next_ms is not None and not one.ended:
                    due.append((one.next_ms, "fire", timer))
                due += [(fired_ms + WEEK_MS, "expire", timer) for _, fired_ms, _ in one.waiting]
            at_ms, what, timer = min(due, default=(self.now_ms + 1, "", ""))
            if at_ms > self.now_ms:
                return
            if what == "fire":
                self.fire(timer)
            else:
                one = self.series[timer]
                one.gone.append(one.waiting.pop(0)[2])
                self.room(one)

    def fire(self, timer: str) -> None:
        one = self.series[timer]
        assert one.next_ms is not None
        one.last_ms, one.next_ms = one.next_ms, None
        one.waiting.append((one.last_ms, self.now_ms, ""))
        self.fired[timer].append(one.last_ms)
        if len(one.waiting) < one.most:
            one.go_on(one.last_ms if one.catches_up else self.now_ms)

    def room(self, one: Series) -> None:
        if one.next_ms is None and one.asked_ms is None and not one.ended:
            one.go_on(self.now_ms)

    @rule(ms=STEPS_MS)
    def time_leaps(self, ms: int) -> None:
        self.driver.advance(ms)
        self.driver.settle_due()
        self.turn()

    # ------------------------------------------------------------------ the leader

    @precondition(lambda self: any(one.asked_ms is not None for one in self.series.values()))
    @rule(back=BACK, times=st.integers(1, 3))
    def the_leader_tells(self, back: int, times: int) -> None:
        asked = [timer for timer, one in self.series.items() if one.asked_ms is not None]
        timer = asked[-min(back, len(asked))]
        one = self.series[timer]
        assert one.asked_ms is not None
        next_ms = one.asked_ms - one.asked_ms % CRON_MS + CRON_MS
        call = {"timer_id": timer, "after_ms": one.asked_ms, "fire_at_ms": next_ms}
        self.driver.apply([self.driver.operation("timers.schedule", **call)] * times)
        if not one.ended:
            one.next_ms = next_ms
        one.asked_ms = None
        self.turn()
        late = self.driver.do("timers.schedule", **call)
        assert self.driver.applied.touched == [], late

    # ------------------------------------------------------------------ calls

    @rule(
        run=st.integers(0, 1),
        every=st.sampled_from((None, 1, 5, 15, 3_600)),
        catches_up=st.booleans(),
        offset_ms=st.sampled_from((-60_000, 0, 1, 5_000)),
    )
    def arm(self, run: int, every: int | None, catches_up: bool, offset_ms: int) -> None:
        first_ms = self.now_ms + offset_ms
        call = {"scope_id": self.runs[run], "missed": "CATCH_UP" if catches_up else "SKIP"}
        if every is None:
            first_ms -= first_ms % CRON_MS
            made = self.driver.do("timers.create", **call, cron=CRON, first_ms=first_ms)
        else:
            made = self.driver.do("timers.create", **call, every_seconds=every, at=time_text(first_ms))
        if self.runs[run] in self.over:
            assert made.code in ("SCOPE_CANCELLED", "NOT_FOUND"), "purged a week after its end"
            return
        every_ms = None if every is None else every * 1000
        self.series[made["id"]] = Series(self.runs[run], every_ms, catches_up, first_ms, first_ms)
        if first_ms <= self.now_ms:
            self.fire(made["id"])
        self.driver.settle_due()
        self.turn()

    @precondition(lambda self: any(one.waiting for one in self.series.values()))
    @rule(back=BACK, which=st.integers(0, 99), twice=st.booleans())
    def ack(self, back: int, which: int, twice: bool) -> None:
        ringing = [timer for timer, one in self.series.items() if one.waiting]
        timer = ringing[-min(back, len(ringing))]
        one = self.series[timer]
        token = one.waiting.pop(which % len(one.waiting))[2]
        one.acked.append(token)
        self.room(one)
        call = self.driver.operation("timers.ack", timer_id=timer, token=token)
        assert [result.status for result in self.driver.apply([call] * (1 + twice))] == [200] * (1 + twice)

    @precondition(lambda self: any(one.gone or one.acked for one in self.series.values()))
    @rule(back=BACK)
    def ack_what_is_gone(self, back: int) -> None:
        known = [timer for timer, one in self.series.items() if one.gone or one.acked]
        timer = known[-min(back, len(known))]
        one = self.series[timer]
        for token in one.gone[-2:]:
            assert self.driver.do("timers.ack", timer_id=timer, token=token).code == "CONFLICT"
        for token in one.acked[-2:]:
            assert self.driver.do("timers.ack", timer_id=timer, token=token).status == 200
            assert self.driver.applied.touched == []

    @precondition(lambda self: self.series)
    @rule(back=BACK, sure=st.integers(0, 2))
    def cancel(self, back: int, sure: int) -> None:
        if sure:
            return
        timer = list(self.series)[-min(back, len(self.series))]
        one = self.series[timer]
        assert self.driver.do("timers.cancel", timer_id=timer)["state"] == "CANCELLED"
        one.gone += [token for _, _, token in one.waiting]
        one.waiting, one.ended, one.asked_ms = [], True, None

    @rule(run=st.integers(0, 1), sure=st.integers(0, 6))
    def cancel_run(self, run: int, sure: int) -> None:
        if sure or self.runs[run] in self.over:
            return
        self.over.add(self.runs[run])
        self.driver.do("scopes.cancel", scope_id=self.runs[run])
        for one in self.series.values():
            if one.run == self.runs[run]:
                one.ended, one.asked_ms = True, None
        self.every_reader_sees_the_same()  # before any cleanup step
        self.driver.apply()

    # ------------------------------------------------------------------ invariants

    @invariant()
    def every_reader_sees_the_same(self) -> None:
        if not hasattr(self, "driver"):
            return
        for run in self.runs:
            rows = self.driver.ask("timers.poll", scope_id=run)
            if rows.code:  # purged a week after its end
                assert run in self.over
                self.series = {timer: one for timer, one in self.series.items() if one.run != run}
                continue
            shown: dict[str, list[tuple[str, str, str]]] = defaultdict(list)
            for row in rows["timers"]:
                shown[row["id"]].append((row["fireAt"], row["firedAt"], row["token"]))
            for timer, one in list(self.series.items()):
                if one.run != run:
                    continue
                times = [(time_text(at_ms), time_text(fired_ms)) for at_ms, fired_ms, _ in one.waiting]
                assert [found[:2] for found in shown[timer]] == times, timer
                tokens = [token for _, _, token in shown[timer]]
                assert all(known in ("", token) for (_, _, known), token in zip(one.waiting, tokens, strict=True)), (
                    "a firing has one token"
                )
                one.waiting = [(*known[:2], token) for known, token in zip(one.waiting, tokens, strict=True)]
                self.look_at(timer, one)

    def look_at(self, timer: str, one: Series) -> None:
        found = self.driver.ask("timers.get", timer_id=timer)
        if found.code:  # purged a week after its end
            assert one.ended
            del self.series[timer]
            return
        assert found["state"] == ("FIRED" if one.waiting else "CANCELLED" if one.ended else "ARMED")
        assert found.body.get("token") == (one.waiting[0][2] if one.waiting else None)
        if one.waiting:
            next_text = None if one.next_ms is None or one.ended else time_text(one.next_ms)
            assert found.body.get("nextFireAt") == next_text
        elif not one.ended:
            awaited_ms = one.asked_ms if one.next_ms is None else one.next_ms
            assert awaited_ms is not None, "the timer is blocked without a pending firing"
            assert found["fireAt"] == time_text(awaited_ms)

    @invariant()
    def each_time_fires_once(self) -> None:
        if not hasattr(self, "driver"):
            return
        found: dict[str, int] = defaultdict(int)
        for event in events_after(self.driver.first.store, self.driver.space):
            if event.type == "timer.fired":
                found[event.aggregate_id] += 1
        for timer, times in self.fired.items():
            assert times == sorted(set(times))
            assert found[timer] == len(times), timer


TestRecurringTimers = pytest.mark.slow(RecurringTimersModel.TestCase)
