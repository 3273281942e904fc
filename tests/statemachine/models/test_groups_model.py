"""Check task groups against an independent, naive model in which every consequence happens immediately.

The model keeps runs, tasks and groups in lists and scans them at every deadline. After each request, every group and
task must match the model, both before and after the sweep. A final check over the whole history verifies that a
reported outcome never changes and has exactly one event.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from chaos.harness.events import all_events
from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

ENDS = ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")
LEASE_SECONDS, LEASE_MS = 7, 7_000
DEADLINES = st.sampled_from((None, None, 3_000, 5_000, 10_000))
STEPS_MS = st.sampled_from((0, 1, 999, 1_000, 3_000, 7_000))
BACK = st.sampled_from((1, 1, 2, 3, 5))
KEYS = st.sampled_from(("a", "b", "c"))


@dataclass
class Run:
    """A run. `over` is the reason that its pending work is cancelled, or "" while it accepts new work."""

    id: str
    above: Run | None
    deadline_ms: int | None
    ended_as: str = ""  # its own end: SCOPE_CANCELLED or DEADLINE_EXCEEDED
    over: str = ""

    def line(self) -> Iterator[Run]:
        run: Run | None = self
        while run is not None:
            yield run
            run = run.above

    def refusal(self) -> str:
        return next((run.ended_as for run in self.line() if run.ended_as), "")


@dataclass
class Task:
    id: str
    key: str
    home: Run
    deadline_ms: int | None
    state: str = "PENDING"
    reason: str | None = None
    message: str = ""
    token: str = ""
    lapses_ms: int = 0


@dataclass
class Group:
    id: str
    gate: Run
    condition: str
    threshold: int | None
    expected: int | None
    state: str = "OPEN"
    outcome: str | None = None
    reason: str | None = None
    members: list[Task] = field(default_factory=list)
    ended: dict[str, str] = field(default_factory=dict)
    verdicts: dict[str, str] = field(default_factory=dict)

    def count(self, verdict: str) -> int:
        return Counter(self.verdicts.values())[verdict]


class GroupsModel(RuleBasedStateMachine):
    @initialize(deadline_ms=DEADLINES)
    def begin(self, deadline_ms: int | None) -> None:
        self.driver = Driver(reload_every=3)
        self.box: str = self.driver.do("mailboxes.create", name="jobs", max_attempts=1)["id"]
        self.told: dict[str, tuple[str, str]] = {}
        self.tasks: list[Task] = []
        self.groups: list[Group] = []
        self.runs: list[Run] = []
        for above, ms in ((None, None), (0, deadline_ms), (None, 10_000)):
            self.make_run(None if above is None else self.runs[above], ms)

    def make_run(self, above: Run | None, ms: int | None) -> None:
        at_ms = None if ms is None else self.driver.wall_ms + ms
        text = None if at_ms is None else time_text(at_ms)
        made = self.driver.do("scopes.create", parent_id=None if above is None else above.id, deadline=text)
        self.runs.append(Run(made["id"], above, at_ms))

    # ------------------------------------------------------------------ state transitions

    def end_run(self, run: Run, as_: str, why: str) -> None:
        if not run.ended_as:
            run.ended_as = as_
        for below in self.all_runs():
            if not below.over and run in below.line():
                below.over = why
        for group in self.groups:
            if group.gate.over:
                self.decide(group, "FAILED", "scope_cancelled")

    def cancel_pending(self) -> None:
        while found := [task for task in self.tasks if task.state == "PENDING" and task.home.over]:
            self.end_task(found[0], "CANCELLED", found[0].home.over)

    def end_task(self, task: Task, state: str, reason: str | None) -> None:
        assert task.state not in ENDS
        task.state, task.reason = state, reason
        for group in self.groups:
            if task in group.members:
                self.note_end(group, task)

    def note_end(self, group: Group, task: Task) -> None:
        if group.state != "FINALIZED":
            group.ended[task.id] = task.state
            if task.state != "SUCCEEDED":
                group.verdicts[task.id] = "REJECTED"
            self.evaluate(group)

    def evaluate(self, group: Group) -> None:
        needed = group.threshold or 1
        if group.condition == "ALL_TERMINAL":
            if group.state == "SEALED" and len(group.ended) == len(group.members):
                self.decide(group, "SUCCEEDED", "all_terminal")
        elif group.count("ACCEPTED") >= needed:
            self.decide(group, "SUCCEEDED", "accepted")
        elif group.state == "SEALED" and len(group.members) - group.count("REJECTED") < needed:
            self.decide(group, "FAILED", "unreachable")

    def decide(self, group: Group, outcome: str, reason: str) -> None:
        if group.state != "FINALIZED":
            group.state, group.outcome, group.reason = "FINALIZED", outcome, reason
            if reason != "scope_cancelled":
                self.end_run(group.gate, "SCOPE_CANCELLED", "group_finalized")

    def at_a_moment(self, now_ms: int) -> None:
        """Process what is due. The end of a run decides its groups before tasks that end at the same time count."""
        for group in self.groups:
            if group.gate.deadline_ms is not None and group.gate.deadline_ms <= now_ms:
                self.decide(group, "FAILED", "deadline")
                group.gate.ended_as = group.gate.ended_as or "SCOPE_CANCELLED"
            elif self.over_by(now_ms, group.gate):
                self.decide(group, "FAILED", "scope_cancelled")
        for task in self.tasks:
            if task.state == "RUNNING" and task.lapses_ms <= now_ms:
                over = self.over_by(now_ms, task.home)
                self.end_task(task, *(("CANCELLED", over) if over else ("FAILED", "attempts_exhausted")))
        for task in self.tasks:
            if task.state not in ENDS and task.deadline_ms is not None and task.deadline_ms <= now_ms:
                self.end_task(task, "EXPIRED", "deadline")
        for run in self.runs:
            if not run.ended_as and run.deadline_ms is not None and run.deadline_ms <= now_ms:
                self.end_run(run, "DEADLINE_EXCEEDED", "scope_cancelled")
        self.cancel_pending()

    def over_by(self, now_ms: int, home: Run) -> str:
        """Return why the run's pending work is cancelled as of this moment, or "" if it is not."""
        ending = any(run.deadline_ms is not None and run.deadline_ms <= now_ms for run in home.line())
        return home.over or ("scope_cancelled" if ending else "")

    def all_runs(self) -> list[Run]:
        return [*self.runs, *(group.gate for group in self.groups)]

    def pick(self, back: int) -> Group:
        return self.groups[-min(back, len(self.groups))]

    # ------------------------------------------------------------------ groups and members

    @precondition(lambda self: sum(group.state != "FINALIZED" for group in self.groups) < 3)
    @rule(
        run=st.sampled_from((0, 0, 1, 2, None)),
        condition=st.sampled_from(("FIRST_ACCEPTED", "N_ACCEPTED", "ALL_TERMINAL")),
        threshold=st.integers(1, 2),
        expected=st.sampled_from((None, None, 2, 3)),
        ms=DEADLINES,
    )
    def make(self, run: int | None, condition: str, threshold: int, expected: int | None, ms: int | None) -> None:
        above = None if run is None else self.runs[run]
        wanted = threshold if condition == "N_ACCEPTED" else None
        at_ms = None if ms is None else self.driver.wall_ms + ms
        result = self.driver.do(
            "groups.create",
            mailbox_id=self.box,
            condition=condition,
            threshold=wanted,
            expected_members=expected,
            parent_scope_id=None if above is None else above.id,
            deadline=None if at_ms is None else time_text(at_ms),
        )
        if above is not None and above.refusal():
            assert result.code == above.refusal()
            return
        gate = Run(result["scopeId"], above, at_ms)
        self.groups.append(Group(result["groupId"], gate, condition, wanted, expected))
        for key in "ab":
            self.submit(1, key, None)

    def refused(self, group: Group, result: Result) -> bool:
        """If the group accepts no new member, check the error and return True."""
        if group.gate.above is not None and group.gate.above.refusal():
            assert result.code == group.gate.above.refusal()
        elif group.state != "OPEN":
            assert result.code == "CONFLICT"
        else:
            return False
        return True

    def enter(self, group: Group, task: Task) -> None:
        group.members.append(task)
        if task.state in ENDS:
            self.note_end(group, task)
        if group.state == "OPEN" and len(group.members) == group.expected:
            group.state = "SEALED"
            self.evaluate(group)
        self.cancel_pending()

    @precondition(lambda self: self.groups)
    @rule(back=BACK, key=KEYS, ms=DEADLINES)
    def submit(self, back: int, key: str, ms: int | None) -> None:
        group = self.pick(back)
        at_ms = None if ms is None else self.driver.wall_ms + ms
        deadline = None if at_ms is None else time_text(at_ms)
        result = self.driver.do("groups.submit", group_id=group.id, task_key=key, input=1, deadline=deadline)
        for task in group.members:
            if (task.home, task.key) == (group.gate, key):
                assert (result.status, result.body) == (200, {"taskId": task.id, "created": False})
                return
        if not self.refused(group, result):
            assert (result.status, result["created"]) == (201, True)
            self.tasks.append(Task(result["taskId"], key, group.gate, at_ms))
            self.enter(group, self.tasks[-1])

    @rule(run=st.integers(0, 2), ms=DEADLINES)
    def submit_outside(self, run: int, ms: int | None) -> None:
        home, key = self.runs[run], f"outside {len(self.tasks)}"
        at_ms = None if ms is None else self.driver.wall_ms + ms
        task = {"scope_id": home.id, "mailbox_id": self.box, "task_key": key, "input": 1}
        result = self.driver.do("tasks.submit", deadline=None if at_ms is None else time_text(at_ms), **task)
        if home.refusal():
            assert result.code == home.refusal()
        else:
            self.tasks.append(Task(result["taskId"], key, home, at_ms))

    @precondition(lambda self: self.groups and self.tasks)
    @rule(back=BACK, number=BACK)
    def join(self, back: int, number: int) -> None:
        group, task = self.pick(back), self.tasks[-min(number, len(self.tasks))]
        result = self.driver.do("groups.join", group_id=group.id, task_id=task.id)
        if task in group.members:
            self.check(result, group)
        elif not self.refused(group, result):
            self.enter(group, task)
            self.check(result, group)

    @precondition(lambda self: self.groups and self.tasks)
    @rule(
        back=BACK,
        number=st.sampled_from((1, 1, 1, 2, 3, 0)),
        verdict=st.sampled_from(("ACCEPTED", "ACCEPTED", "REJECTED")),
    )
    def judge(self, back: int, number: int, verdict: str) -> None:
        group = self.pick(back)
        open_ = [task for task in group.members if task.state == "SUCCEEDED" and task.id not in group.verdicts]
        found = open_ if number else group.members
        task = found[number % len(found)] if found else self.tasks[number % len(self.tasks)]
        call = "groups.accept" if verdict == "ACCEPTED" else "groups.reject"
        result = self.driver.do(call, group_id=group.id, task_id=task.id)
        given = group.verdicts.get(task.id) or ("REJECTED" if task.state != "SUCCEEDED" else "")
        if task not in group.members:
            assert result.code == "NOT_FOUND"
        elif task.state not in ENDS or given not in ("", verdict):
            assert result.code == "CONFLICT"
        else:
            if not given and group.state != "FINALIZED":
                group.verdicts[task.id] = verdict
                self.evaluate(group)
                self.cancel_pending()
            self.check(result, group)

    @precondition(lambda self: self.groups)
    @rule(back=BACK, call=st.sampled_from(("groups.close", "groups.seal")), sure=st.booleans())
    def close(self, back: int, call: str, sure: bool) -> None:
        if not sure:
            return
        group = self.pick(back)
        result = self.driver.do(call, group_id=group.id)
        if group.state == "FINALIZED" and call == "groups.seal":
            assert result.code == "CONFLICT"
            return
        if group.state == "OPEN":
            group.state = "SEALED"
            self.evaluate(group)
            self.cancel_pending()
        self.check(result, group)

    # ------------------------------------------------------------------ work

    @rule(run=st.integers(0, 2), at_once=st.booleans())
    def take(self, run: int, at_once: bool) -> None:
        caller = {"scope_id": self.runs[run].id, "holder": "w", "holder_session": "s", "lease_seconds": LEASE_SECONDS}
        result = self.driver.do("messages.receive", mailbox_id=self.box, include_descendants=True, **caller)
        if self.runs[run].refusal():
            assert result.code == "SCOPE_CANCELLED"
            return
        waiting = [task for task in self.tasks if task.state == "PENDING" and self.runs[run] in task.home.line()]
        if not waiting:
            assert result.status == 204
            return
        task, task.state = waiting[0], "RUNNING"
        assert result["message"]["taskId"] == task.id
        task.message, task.token = result["message"]["id"], result["token"]
        task.lapses_ms = self.driver.wall_ms + LEASE_MS
        if at_once:
            self.hand_back(-1, True)

    @precondition(lambda self: any(task.state == "RUNNING" for task in self.tasks))
    @rule(number=st.integers(0, 3), well=st.sampled_from((True, True, False)))
    def hand_back(self, number: int, well: bool) -> None:
        running = [task for task in self.tasks if task.state == "RUNNING"]
        task = running[number % len(running)] if number >= 0 else max(running, key=lambda task: task.lapses_ms)
        call = {"message_id": task.message, "token": task.token}
        if well:
            self.driver.do("messages.complete", **call)
            self.end_task(task, "SUCCEEDED", None)
        else:
            self.driver.do("messages.nack", retry=False, **call)
            self.end_task(task, *(("CANCELLED", task.home.over) if task.home.over else ("FAILED", "rejected")))
        self.cancel_pending()

    @precondition(lambda self: self.tasks)
    @rule(number=BACK, sure=st.booleans())
    def cancel_task(self, number: int, sure: bool) -> None:
        if not sure:
            return
        task = self.tasks[-min(number, len(self.tasks))]
        assert self.driver.do("tasks.cancel", task_id=task.id).status == 200
        if task.state not in ENDS:
            self.end_task(task, "CANCELLED", "cancelled")
            self.cancel_pending()

    # ------------------------------------------------------------------ runs and time

    @precondition(lambda self: self.groups)
    @rule(back=BACK, call=st.sampled_from(("scopes.cancel", "scopes.complete")), sure=st.integers(0, 4))
    def end_gate(self, back: int, call: str, sure: int) -> None:
        if not sure:
            self.end(self.pick(back).gate, call)

    @rule(run=st.integers(0, 2), sure=st.integers(0, 11))
    def cancel_run(self, run: int, sure: int) -> None:
        if not sure:
            self.end(self.runs[run], "scopes.cancel")

    def end(self, run: Run, call: str) -> None:
        assert self.driver.do(call, scope_id=run.id).status == 200
        if not run.refusal():
            self.end_run(run, "SCOPE_CANCELLED", "scope_cancelled")
            self.cancel_pending()

    @rule(ms=STEPS_MS)
    def time_passes(self, ms: int) -> None:
        """Advance time as with a leader, which sweeps each due item at its deadline."""
        driver, machine = self.driver, self.driver.first
        until_ms = driver.wall_ms + ms
        while driver.wall_ms < until_ms:
            dues = [machine.due_wall_ms]
            if machine.due_lease_ms is not None:
                dues.append(machine.due_lease_ms + driver.wall_ms - driver.lease_ms)
            now_ms = min([until_ms, *(max(due, driver.wall_ms + 1) for due in dues if due is not None)])
            driver.apply(advance_ms=now_ms - driver.wall_ms)
            self.at_a_moment(now_ms)
            self.check_all()
            driver.settle_due()

    # ------------------------------------------------------------------ invariants

    def check(self, result: Result, group: Group) -> None:
        """Check that the response matches the model's group."""
        expected = {
            "id": group.id,
            "scopeId": group.gate.id,
            "parentScopeId": None if group.gate.above is None else group.gate.above.id,
            "mailboxId": self.box,
            "state": group.state,
            "condition": group.condition,
            "threshold": group.threshold,
            "expectedMembers": group.expected,
            "members": len(group.members),
            "accepted": group.count("ACCEPTED"),
            "rejected": group.count("REJECTED"),
            "outcome": group.outcome,
            "outcomeReason": group.reason,
            "deadline": None if group.gate.deadline_ms is None else time_text(group.gate.deadline_ms),
            "createdAt": result["createdAt"],
        }
        if group.state != "FINALIZED":
            expected["pending"] = len(group.members) - len(group.ended)
        assert result.body == expected, (result.body, expected)

    def check_all(self) -> None:
        for task in self.tasks:
            told = self.driver.ask("tasks.get", task_id=task.id)
            assert (told["state"], told.body.get("outcomeReason")) == (task.state, task.reason), (told.body, task)
        for group in self.groups:
            told = self.driver.ask("groups.get", group_id=group.id)
            if told["state"] == "FINALIZED":
                decided = told["outcome"], told["outcomeReason"]
                assert self.told.setdefault(group.id, decided) == decided, "a reported decision has changed"

    @invariant()
    def every_reader_sees_the_same(self) -> None:
        if not hasattr(self, "driver"):
            return
        self.check_all()
        for _ in range(3):  # one end may cause another in the next entry
            self.driver.settle_due()
            self.driver.apply()
        self.check_all()
        for group in self.groups:
            self.check(self.driver.ask("groups.get", group_id=group.id), group)
        events = all_events(self.driver.first.store)
        made = Counter(event.aggregate_id for event in events if event.type == "group.finalized")
        assert made == {group.id: 1 for group in self.groups if group.state == "FINALIZED"}, (
            "each decision is made once"
        )


TestGroups = pytest.mark.slow(GroupsModel.TestCase)
