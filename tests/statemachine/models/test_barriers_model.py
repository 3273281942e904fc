"""Check barriers against an independent reference model that keeps every arrival in a list and predicts each response.

The full history is also checked: every observed release had `target` distinct keys in that epoch, and no epoch was
released twice. The driver compares two replicas after every entry, one of them reloaded from a snapshot, and checks
that rejected operations change no state.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver, Result

DAY_MS = 86_400_000
KEYS = st.sampled_from(("a", "b", "c", "d"))
EPOCHS = st.none() | st.integers(1, 4)
BACK = st.sampled_from((1, 1, 2, 3, 4))
NAMES = st.sampled_from((None, "ready", "steady"))
RUNS = st.sampled_from((0, 0, 1, 2))
STEPS_MS = st.sampled_from((0, 1, 1_000, 14_999, 15_000, DAY_MS, 6 * DAY_MS, 30 * DAY_MS))
WEEK_MS = 7 * DAY_MS
KEPT_MS = 30 * DAY_MS


@dataclass
class Run:
    deadline_ms: int | None
    above: str = ""
    cancelled: bool = False
    ended_ms: int | None = None


@dataclass
class Meeting:
    run: str
    name: str | None
    target: int
    epoch: int = 1
    released_ms: int | None = None  # in the current epoch
    came: list[tuple[int, str]] = field(default_factory=list)  # epoch, key

    def there(self) -> list[str]:
        return [key for epoch, key in self.came if epoch == self.epoch]


class BarriersModel(RuleBasedStateMachine):
    @initialize(deadline_ms=st.sampled_from((None, 15_000)))
    def begin(self, deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        self.runs: dict[str, Run] = {}
        self.barriers: dict[str, Meeting] = {}
        self.keyed: dict[str, tuple[str, str, Result]] = {}  # idempotency key -> barrier, arrival key, first response
        at_ms = None if deadline_ms is None else self.driver.wall_ms + deadline_ms
        for deadline, above in ((None, ""), (at_ms, ""), (None, "0")):
            parent = list(self.runs)[int(above)] if above else None
            text = None if deadline is None else time_text(deadline)
            made = self.driver.do("scopes.create", deadline=text, parent_id=parent)
            self.runs[made["id"]] = Run(deadline, above=parent or "")

    # ------------------------------------------------------------------ effects of time

    def now(self) -> int:
        return self.driver.wall_ms

    def run_ended(self, run_id: str) -> str:
        """Return the error code with which the run rejects new work."""
        run = self.runs[run_id]
        if run.cancelled:
            return "SCOPE_CANCELLED"
        if run.deadline_ms is not None and run.deadline_ms <= self.now():
            return "DEADLINE_EXCEEDED"
        return self.run_ended(run.above) if run.above else ""

    def tick(self) -> None:
        """Process what is due at the next entry."""
        for run in self.runs.values():
            past = run.deadline_ms is not None and run.deadline_ms <= self.now()
            if run.ended_ms is None and (run.cancelled or past):
                run.ended_ms = self.now()
        gone = {
            run_id
            for run_id, run in self.runs.items()
            if run.ended_ms is not None and run.ended_ms + WEEK_MS <= self.now()
        }
        gone |= {run_id for run_id, run in self.runs.items() if run.above in gone}
        for barrier_id, meeting in list(self.barriers.items()):
            old = meeting.released_ms is not None and meeting.released_ms + KEPT_MS <= self.now()
            if meeting.run in gone or (meeting.name is None and old):
                del self.barriers[barrier_id]
        for run_id in gone:
            del self.runs[run_id]

    def state(self, meeting: Meeting) -> str:
        if meeting.released_ms is not None:
            return "RELEASED"
        return "CANCELLED" if self.run_ended(meeting.run) else "OPEN"

    def check(self, result: Result, barrier_id: str) -> None:
        """Check that the response matches the model's barrier."""
        meeting = self.barriers[barrier_id]
        expected = {
            "id": barrier_id,
            "scopeId": meeting.run,
            "target": meeting.target,
            "arrived": len(meeting.there()),
            "epoch": meeting.epoch,
            "state": self.state(meeting),
        }
        if meeting.name is not None:
            expected["name"] = meeting.name
        assert result.body == expected, (result, expected)

    def pick(self, back: int) -> tuple[str, Meeting]:
        barrier_id = list(self.barriers)[-min(back, len(self.barriers))]
        return barrier_id, self.barriers[barrier_id]

    # ------------------------------------------------------------------ calls

    @precondition(lambda self: self.runs)
    @rule(run=RUNS, name=NAMES, wants=st.integers(1, 3) | st.none())
    def make(self, run: int, name: str | None, wants: int | None) -> None:
        self.tick()
        if not self.runs or (name is None and wants is None):
            return
        run_id = list(self.runs)[run % len(self.runs)]
        if name is None:
            result = self.driver.do("barriers.create", scope_id=run_id, target=wants)
        else:
            result = self.driver.do("barriers.declare", scope_id=run_id, name=name, target=wants)
            for barrier_id, meeting in self.barriers.items():
                if (meeting.run, meeting.name) == (run_id, name):
                    if wants not in (None, meeting.target):
                        assert (result.code, result.details["differs"]) == ("CONFLICT", ["target"])
                    else:
                        self.check(result, barrier_id)
                    return
            if wants is None:
                assert result.code == "NOT_FOUND"
                return
        if self.run_ended(run_id):
            assert result.code == self.run_ended(run_id)
            return
        assert wants is not None
        assert result.status == 201
        self.barriers[result["id"]] = Meeting(run_id, name, wants)
        self.check(result, result["id"])

    @precondition(lambda self: self.barriers)
    @rule(back=BACK, key=KEYS, epoch=EPOCHS, keyed=st.booleans())
    def arrive(self, back: int, key: str, epoch: int | None, keyed: bool) -> None:
        self.tick()
        if not self.barriers:
            return
        barrier_id, meeting = self.pick(back)
        idempotency = (f"key {len(self.driver.log)}", b"f") if keyed else None
        call = {"barrier_id": barrier_id, "arrival_key": key, "epoch": epoch, "idempotency": idempotency}
        result = self.driver.do("barriers.arrive", **call)
        wanted = meeting.epoch if epoch is None else epoch
        if wanted == meeting.epoch and key in meeting.there():
            self.check(result, barrier_id)
        elif self.run_ended(meeting.run):
            assert result.code == "BARRIER_CANCELLED"
        elif wanted > meeting.epoch:
            assert result.code == "CONFLICT"
        elif wanted < meeting.epoch or meeting.released_ms is not None:
            assert result.code == "BARRIER_RELEASED"
        else:
            meeting.came.append((meeting.epoch, key))
            if len(set(meeting.there())) == meeting.target:
                meeting.released_ms = self.now()
            self.check(result, barrier_id)
            if idempotency:
                again = self.driver.do("barriers.arrive", **call)
                assert (again.replayed, again.body) == (True, result.body)

    @precondition(lambda self: self.barriers)
    @rule(back=BACK, epoch=EPOCHS)
    def reset(self, back: int, epoch: int | None) -> None:
        self.tick()
        if not self.barriers:
            return
        barrier_id, meeting = self.pick(back)
        result = self.driver.do("barriers.reset", barrier_id=barrier_id, epoch=epoch)
        if epoch is not None and epoch < meeting.epoch:
            self.check(result, barrier_id)
        elif self.run_ended(meeting.run):
            assert result.code == "BARRIER_CANCELLED"
        elif (epoch is not None and epoch > meeting.epoch) or meeting.released_ms is None:
            assert result.code == "CONFLICT"
        else:
            meeting.epoch += 1
            meeting.released_ms = None
            self.check(result, barrier_id)

    # ------------------------------------------------------------------ time and runs

    @rule(ms=STEPS_MS)
    def time_passes(self, ms: int) -> None:
        self.driver.advance(ms)
        self.driver.settle_due()
        self.tick()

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
        for barrier_id in self.barriers:  # before any cleanup step
            self.check(self.driver.ask("barriers.get", barrier_id=barrier_id), barrier_id)

    # ------------------------------------------------------------------ invariants

    @invariant()
    def every_reader_sees_the_same(self) -> None:
        if not hasattr(self, "driver"):
            return
        self.driver.settle_due()
        self.driver.apply()
        self.tick()
        for barrier_id in self.barriers:
            self.check(self.driver.ask("barriers.get", barrier_id=barrier_id), barrier_id)

    @invariant()
    def an_epoch_is_over_only_when_enough_came_and_each_counted_once(self) -> None:
        for meeting in getattr(self, "barriers", {}).values():
            assert all(count == 1 for count in Counter(meeting.came).values())
            by_epoch = Counter(epoch for epoch, _ in meeting.came)
            for epoch in range(1, meeting.epoch + (meeting.released_ms is not None)):
                assert by_epoch[epoch] == meeting.target


TestBarriers = pytest.mark.slow(BarriersModel.TestCase)
