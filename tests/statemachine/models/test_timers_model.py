"""Check timers against an independent reference model that scans a list of all timers in every entry.

The model predicts every response and the entry in which each timer fires, while the wall clock jumps. The event history
is also checked: each timer fires at most once, never early or in an ended run, and is acked at most once. The driver
compares two replicas after every entry, one of them reloaded from a snapshot, and checks that rejected operations
change no state.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec
import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.core.events import events_after
from runstate_statemachine.schema.types import time_ms, time_text
from tests.statemachine.support.driver import Driver, Result

DAY_MS = 86_400_000
WEEK_MS = 7 * DAY_MS
NAMES = st.sampled_from((None, None, "nap", "rest"))
RUNS = st.sampled_from((0, 1, 1, 2))
AFTER = st.sampled_from((0, 1, 5, 15, 86_400))
OFFSETS_MS = st.sampled_from((-DAY_MS, -1, 0, 1, 15_000, 6 * DAY_MS))
STEPS_MS = st.sampled_from((0, 1, 999, 5_000, 5_000, 15_000, 15_000, DAY_MS, 6 * DAY_MS, WEEK_MS - 1, WEEK_MS))
BACK = st.sampled_from((1, 1, 2, 3, 4))


@dataclass
class Run:
    deadline_ms: int | None
    above: str = ""
    cancelled: bool = False
    ended_ms: int | None = None


@dataclass
class Alarm:
    run: str
    name: str | None
    at_ms: int
    state: str = "ARMED"
    rang_ms: int | None = None
    ended_ms: int | None = None
    token: str = ""
    replaced: bool = False


class TimersModel(RuleBasedStateMachine):
    @initialize(deadline_ms=st.sampled_from((None, 15_000, 15_000, 6 * DAY_MS)))
    def begin(self, deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        self.driver.do("spaces.change", space_id=self.driver.space, settings={"eventDays": 3650})
        self.runs: dict[str, Run] = {}
        self.alarms: dict[str, Alarm] = {}
        self.wall_ms = self.driver.wall_ms  # the state machine's
        self.tokens: set[str] = set()
        at_ms = None if deadline_ms is None else self.driver.wall_ms + deadline_ms
        for deadline, above in ((None, ""), (at_ms, ""), (None, "0")):
            parent = list(self.runs)[int(above)] if above else None
            text = None if deadline is None else time_text(deadline)
            made = self.driver.do("scopes.create", deadline=text, parent_id=parent)
            self.runs[made["id"]] = Run(deadline, above=parent or "")

    # ------------------------------------------------------------------ effects of time

    def run_ended(self, run_id: str) -> str:
        run = self.runs[run_id]
        if run.cancelled:
            return "SCOPE_CANCELLED"
        if run.deadline_ms is not None and run.deadline_ms <= self.wall_ms:
            return "DEADLINE_EXCEEDED"
        return self.run_ended(run.above) if run.above else ""

    def tick(self) -> None:
        """Process what is due at the next entry's wall time, before its operation."""
        self.wall_ms = max(self.wall_ms, self.driver.wall_ms)
        for run in self.runs.values():
            past = run.deadline_ms is not None and run.deadline_ms <= self.wall_ms
            if run.ended_ms is None and (run.cancelled or past):
                run.ended_ms = self.wall_ms
        for alarm in self.alarms.values():
            if alarm.state == "ARMED" and self.run_ended(alarm.run):
                self.end(alarm, "CANCELLED")
            elif alarm.state == "ARMED" and alarm.at_ms <= self.wall_ms:
                alarm.state, alarm.rang_ms = "FIRED", self.wall_ms
            elif alarm.state == "FIRED" and alarm.rang_ms is not None and alarm.rang_ms + WEEK_MS <= self.wall_ms:
                self.end(alarm, "EXPIRED")
        gone = {
            run_id
            for run_id, run in self.runs.items()
            if run.ended_ms is not None and run.ended_ms + WEEK_MS <= self.wall_ms
        }
        gone |= {run_id for run_id, run in self.runs.items() if run.above in gone}
        for timer, alarm in list(self.alarms.items()):
            old = alarm.ended_ms is not None and alarm.ended_ms + WEEK_MS <= self.wall_ms
            if alarm.run in gone or ((alarm.name is None or alarm.replaced) and old):
                del self.alarms[timer]
        for run_id in gone:
            del self.runs[run_id]

    def end(self, alarm: Alarm, state: str) -> None:
        alarm.state, alarm.ended_ms = state, self.wall_ms

    def settle(self) -> None:
        self.driver.settle_due()
        self.driver.apply()
        self.tick()

    def check(self, found: Result, timer: str) -> None:
        """Check that the response matches the model's timer, and that its token has not changed."""
        alarm = self.alarms[timer]
        expected: dict[str, Any] = {
            "id": timer,
            "scopeId": alarm.run,
            "state": alarm.state,
            "fireAt": time_text(max(0, alarm.at_ms)),
            "now": time_text(self.wall_ms),
        }
        if alarm.name is not None:
            expected["name"] = alarm.name
        if alarm.rang_ms is not None:
            expected["firedAt"] = time_text(alarm.rang_ms)
        if alarm.state == "FIRED":
            expected["token"] = self.token(alarm, found["token"])
        assert found.body == expected, (found, expected)

    def token(self, alarm: Alarm, shown: str) -> str:
        if not alarm.token:
            assert shown not in self.tokens, "a token was issued twice"
            self.tokens.add(shown)
            alarm.token = shown
        return alarm.token

    # ------------------------------------------------------------------ calls

    @precondition(lambda self: self.runs)
    @rule(run=RUNS, name=NAMES, after=st.none() | AFTER, offset_ms=OFFSETS_MS)
    def arm(self, run: int, name: str | None, after: int | None, offset_ms: int) -> None:
        self.tick()
        if not self.runs:
            return
        run_id = list(self.runs)[run % len(self.runs)]
        at_ms = self.wall_ms + (offset_ms if after is None else after * 1000)
        when = {"at": time_text(at_ms)} if after is None else {"after_seconds": after}
        if name is None:
            result = self.driver.do("timers.create", scope_id=run_id, **when)
        else:
            result = self.driver.do("timers.declare", scope_id=run_id, name=name, **when)
            for timer, alarm in self.alarms.items():
                if (alarm.run, alarm.name, alarm.replaced) != (run_id, name, False):
                    continue
                if alarm.state != "CANCELLED" or self.run_ended(run_id):
                    self.check(result, timer)
                    return
                alarm.replaced, alarm.ended_ms = True, self.wall_ms
        if self.run_ended(run_id):
            assert result.code == self.run_ended(run_id)
            return
        assert result.status == 201
        self.alarms[result["id"]] = alarm = Alarm(run_id, name, at_ms)
        if at_ms <= self.wall_ms:
            alarm.state, alarm.rang_ms = "FIRED", self.wall_ms
        self.check(result, result["id"])

    @precondition(lambda self: self.alarms)
    @rule(back=BACK, of=BACK, twice=st.booleans())
    def ack(self, back: int, of: int, twice: bool) -> None:
        """Ack with the token of this timer or of another one."""
        self.tick()
        if not self.alarms:
            return
        timers = list(self.alarms)
        timer, other = timers[-min(back, len(timers))], timers[-min(of, len(timers))]
        alarm, token = self.alarms[timer], self.alarms[other].token or "guessed"
        for _ in range(1 + twice):
            result = self.driver.do("timers.ack", timer_id=timer, token=token)
            right = alarm.token == token
            if alarm.state == "FIRED" and right:
                self.end(alarm, "ACKED")
                self.check(result, timer)
            elif alarm.state == "ACKED" and right:
                self.check(result, timer)
            else:
                assert (result.code, result.details["state"]) == ("CONFLICT", alarm.state)

    @precondition(lambda self: self.alarms)
    @rule(back=BACK)
    def cancel(self, back: int) -> None:
        self.tick()
        if not self.alarms:
            return
        timer = list(self.alarms)[-min(back, len(self.alarms))]
        result = self.driver.do("timers.cancel", timer_id=timer)
        if self.alarms[timer].state in ("ARMED", "FIRED"):
            self.end(self.alarms[timer], "CANCELLED")
        self.check(result, timer)

    # ------------------------------------------------------------------ time and runs

    @rule(ms=STEPS_MS)
    def time_leaps(self, ms: int) -> None:
        """Advance time without a leader."""
        self.driver.advance(ms)
        self.tick()
        self.settle()

    @rule(ms=st.sampled_from((1, 3_600_000)))
    def the_leaders_clock_goes_back(self, ms: int) -> None:
        self.driver.wall_ms -= ms
        self.settle()

    @precondition(lambda self: self.runs)
    @rule(run=RUNS, sure=st.integers(0, 5))
    def cancel_run(self, run: int, sure: int) -> None:
        self.tick()
        if sure or not self.runs:
            return
        run_id = list(self.runs)[run % len(self.runs)]
        self.driver.do("scopes.cancel", scope_id=run_id)
        self.runs[run_id].cancelled = self.runs[run_id].cancelled or not self.run_ended(run_id)
        self.tick()
        for timer in self.alarms:  # before any cleanup step
            self.check(self.driver.ask("timers.get", timer_id=timer), timer)

    # ------------------------------------------------------------------ invariants

    @invariant()
    def every_reader_sees_the_same(self) -> None:
        if not hasattr(self, "driver"):
            return
        self.settle()
        for timer in self.alarms:
            self.check(self.driver.ask("timers.get", timer_id=timer), timer)
        for run_id in self.runs:
            rows = self.driver.ask("timers.poll", scope_id=run_id)["timers"]
            ringing = [
                (alarm.rang_ms, timer, alarm)
                for timer, alarm in self.alarms.items()
                if (alarm.run, alarm.state) == (run_id, "FIRED")
            ]
            ringing.sort(key=lambda one: one[:2])
            assert [(row["id"], row["token"]) for row in rows] == [(timer, one.token) for _, timer, one in ringing]

    @invariant()
    def each_fires_once_and_never_early(self) -> None:
        if not hasattr(self, "driver"):
            return
        events = list(events_after(self.driver.first.store, self.driver.space))
        counts = Counter((event.aggregate_id, event.type) for event in events if event.aggregate_type == "timer")
        assert all(count == 1 for count in counts.values()), counts
        ended: set[str] = set()
        for event in events:
            if event.type.startswith("scope.") and event.type != "scope.created":
                ended.add(event.aggregate_id)
            elif event.type == "timer.fired":
                at_ms = time_ms(datetime.fromisoformat(msgspec.json.decode(event.payload)["fireAt"]))
                assert at_ms <= event.created_at_ms
                assert event.scope_id not in ended


TestTimers = pytest.mark.slow(TimersModel.TestCase)
