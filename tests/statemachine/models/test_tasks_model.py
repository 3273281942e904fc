"""Check tasks and their resources against an independent, naive model.

The model keeps one list of all tasks and no indexes. It recomputes the next task, the free units and the outstanding
slots for each check. The driver compares two replicas after every entry, and checks that rejected requests change
nothing.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

from runstate_statemachine.schema.types import time_text
from tests.statemachine.support.driver import WALL_START_MS, Driver, Result
from tests.tiers import seeds

HOUR_MS = 3_600_000
WINDOW_MS = 60_000
MAX_ATTEMPTS = 3
ISOLATION_MS = 300_000
QUOTA = 4
MONEY = 100
ENDS = ("SUCCEEDED", "FAILED", "CANCELLED", "EXPIRED")
STEPS_MS = [1, 999, 5_000, 5_000, 5_000, 30_000, WINDOW_MS, HOUR_MS]


@dataclass(frozen=True)
class Wanted:
    """Requirements: pool units, quota units, and minor units to reserve (None for no reservation)."""

    units: int = 0
    quota: int = 0
    minor: int | None = None

    def told(self) -> dict[str, Any]:
        found: dict[str, Any] = {}
        if self.units:
            found["pools"] = [{"name": "gpu", "units": self.units}]
        if self.quota:
            found["quotas"] = [{"name": "rate", "units": self.quota}]
        if self.minor is not None:
            found["budgets"] = [{"name": "money", "reserveMinor": str(self.minor)}]
        return found


WANTED = [
    None,
    None,
    Wanted(),
    Wanted(units=1),
    Wanted(units=2),
    Wanted(quota=3),
    Wanted(minor=60),
    Wanted(units=1, quota=1, minor=30),
]


@dataclass
class Reserved:
    """A delivery's budget reservation, which is released at `by_ms`."""

    id: str
    left: int
    by_ms: int | None = None


@dataclass
class Task:
    """A task.

    Attributes:
        wanted: Its requirements, or None for the queue's defaults.
        limited: Whether it names the work limit.
        place: Its ready time and sequence number.
        successor: The task that a retry replaced it with.
    """

    id: str
    key: str
    run: str
    wanted: Wanted | None
    limited: bool
    priority: int
    place: tuple[int, int]
    due_ms: int
    deadline_ms: int | None
    state: str = "PENDING"
    reason: str = ""
    attempt: int = 0
    until_ms: int = 0
    holder: str = ""
    token: str = ""
    through: str = ""
    units: int = 0
    slot: bool = False
    reserved: list[Reserved] = field(default_factory=list)
    tokens: list[str] = field(default_factory=list)
    generation: int = 1
    successor: Task | None = None
    suspect: bool = False
    started_ms: int = 0

    @property
    def ended(self) -> bool:
        return self.state in ENDS

    @property
    def message(self) -> str:
        return "msg" + self.id[3:]


class TasksModel:
    """A driver, and its expected state computed from the list of all tasks."""

    def __init__(self, mode: str, limit: int) -> None:
        self.driver = driver = Driver(reload_every=4)
        self.mode = mode
        self.root = str(driver.do("scopes.create")["id"])
        self.runs = [self.root]  # the runs that calls name; ended ones are replaced
        self.parents: dict[str, str] = {}
        self.ended: set[str] = set()
        for _ in range(2):
            self.runs.append(self.new_run())
        self.box = str(driver.do("mailboxes.create", name="jobs", mode=mode, max_attempts=MAX_ATTEMPTS)["id"])
        self.box_wants = Wanted()
        self.pool = str(driver.do("permits.create", name="gpu", units=2)["id"])
        self.total = 2
        self.quota = str(driver.do("allowances.create", name="rate", units_limit=QUOTA, window_seconds=60)["id"])
        self.taken: list[tuple[int, int]] = []  # quota consumptions: time, units
        money = {"name": "money", "currency": "USD", "scale": 2, "limit_minor": str(MONEY)}
        self.budget = str(driver.do("budgets.create", **money)["id"])
        self.spent = 0
        self.loose: list[Reserved] = []  # all that was ever reserved
        given = {"name": "few", "scope_id": self.root, "max_outstanding": limit}
        self.limit = str(driver.do("work-limits.create", **given)["id"])
        self.max_outstanding = limit
        self.tasks: list[Task] = []
        self.final: dict[str, tuple[str, str | None]] = {}

    def new_run(self) -> str:
        made = str(self.driver.do("scopes.create", parent_id=self.root)["id"])
        self.parents[made] = self.root
        return made

    def now(self) -> int:
        return self.driver.lease_ms

    # ------------------------------------------------------------------ task transitions

    def tick(self) -> None:
        """Process what is due at the next entry."""
        now = self.now()
        for task in self.tasks:
            if task.ended:
                continue
            if task.deadline_ms is not None and task.deadline_ms <= now:
                self.end(task, "EXPIRED", "deadline")
            elif task.state == "RUNNING" and task.until_ms <= now:
                self.lapse(task)
        for reserved in self.loose:
            if reserved.by_ms is not None and reserved.by_ms <= now:
                reserved.left = 0

    def lapse(self, task: Task) -> None:
        if task.run in self.ended:
            self.end(task, "CANCELLED", "scope_cancelled")
        elif task.attempt >= MAX_ATTEMPTS:
            self.end(task, "FAILED", "attempts_exhausted")
        else:
            task.suspect = task.attempt >= 2
            self.put_back(task, self.now())

    def put_back(self, task: Task, due_ms: int) -> None:
        self.let_go(task)
        task.state, task.due_ms = "PENDING", due_ms

    def end(self, task: Task, state: str, reason: str) -> None:
        assert not task.ended, "the task ended twice"
        self.let_go(task)
        task.state, task.reason, task.slot = state, reason, False

    def let_go(self, task: Task) -> None:
        for reserved in task.reserved:
            reserved.by_ms = reserved.by_ms or task.until_ms  # unless the worker has reported
        task.units, task.reserved, task.holder = 0, [], ""

    # ------------------------------------------------------------------ derived state

    def units_free(self) -> int:
        return self.total - sum(task.units for task in self.tasks)

    def quota_used(self) -> int:
        window = self.now() // WINDOW_MS
        return sum(units for at_ms, units in self.taken if at_ms // WINDOW_MS == window)

    def reserved(self) -> int:
        return sum(reserved.left for reserved in self.loose)

    def outstanding(self) -> int:
        return sum(task.slot for task in self.tasks)

    def needs(self, task: Task) -> Wanted:
        return self.box_wants if task.wanted is None else task.wanted

    def has_all(self, task: Task) -> bool:
        wanted = self.needs(task)
        if wanted.units and wanted.units > self.units_free():
            return False
        if wanted.quota and wanted.quota > QUOTA - self.quota_used():
            return False
        if wanted.minor is not None and wanted.minor > MONEY - self.spent - self.reserved():
            return False
        return not task.limited or task.slot or self.outstanding() < self.max_outstanding

    def next(self, run: str, below: bool, admission: bool, holder: str) -> Task | None:
        """Return the task that is delivered next."""
        busy = any(t.suspect and t.holder == holder and self.now() < t.started_ms + ISOLATION_MS for t in self.tasks)
        found = []
        for task in self.tasks:
            here = task.run == run or (below and self.parents.get(task.run) == run)
            if not here or task.run in self.ended or task.state != "PENDING" or task.due_ms > self.now():
                continue
            if self.mode == "INBOX" and any(
                one.run == task.run and not one.ended and one.place[1] < task.place[1] for one in self.tasks
            ):
                continue
            if (not admission or self.has_all(task)) and not (busy and task.suspect):
                found.append(task)
        order = (lambda t: t.place[1]) if self.mode == "INBOX" else (lambda t: (-t.priority, *t.place))
        return min(found, key=order, default=None)

    def picked(self, which: int, *states: str) -> Task | None:
        """One of the last few tasks in those states."""
        found = [task for task in self.tasks if task.state in (states or (task.state,))][-8:]
        return found[which % len(found)] if found else None

    # ------------------------------------------------------------------ calls

    def submit(
        self, run: int, wanted: Wanted | None, limited: bool, priority: int, delay: int, within_ms: int | None
    ) -> None:
        self.tick()
        deadline_ms = None if within_ms is None else self.now() + within_ms
        priority = 0 if self.mode == "INBOX" else priority
        key = f"k{len(self.tasks)}"
        given: dict[str, Any] = {"priority": priority, "delay_seconds": delay}
        if wanted is not None:
            given["requirements"] = wanted.told()
        if limited:
            given["work_limit"] = "few"
        if deadline_ms is not None:
            given["deadline"] = time_text(WALL_START_MS + deadline_ms)
        run_id = self.runs[run]
        made = self.driver.do("tasks.submit", scope_id=run_id, mailbox_id=self.box, task_key=key, **given)
        if wanted is not None and wanted.units > self.total:
            assert made.code == "VALIDATION_FAILED"
            return
        assert (made.status, made["created"], made["state"]) == (201, True, "PENDING")
        ready_ms = self.now() + delay * 1000
        place = (ready_ms, len(self.tasks))
        self.tasks.append(
            Task(str(made["taskId"]), key, run_id, wanted, limited, priority, place, ready_ms, deadline_ms)
        )

    def submit_again(self, which: int) -> None:
        self.tick()
        task = self.picked(which)
        if task is None:
            return
        again = self.driver.do("tasks.submit", scope_id=task.run, mailbox_id=self.box, task_key=task.key)
        while task.successor is not None:
            task = task.successor
        if task.run in self.ended:
            assert again.code == "SCOPE_CANCELLED"
        else:
            assert again.body == {"taskId": task.id, "state": task.state, "created": False}

    def retry(self, which: int, *states: str) -> None:
        self.tick()
        task = self.picked(which, *states)
        if task is None:
            return
        answer, created = self.driver.do("tasks.retry", task_id=task.id), self.retryable(task)
        if created:
            now = self.now()
            same = task.key, task.run, task.wanted, task.limited, task.priority
            task.successor = Task(answer["taskId"], *same, (now, len(self.tasks)), now, task.deadline_ms)
            task.successor.generation = task.generation + 1
            self.tasks.append(task.successor)
        if (new := task.successor) is None:
            assert answer.code == "CONFLICT"
        else:
            assert answer.body == {
                "taskId": new.id,
                "state": new.state,
                "generation": new.generation,
                "created": created,
            }

    def retryable(self, task: Task) -> bool:
        in_time = task.deadline_ms is None or task.deadline_ms > self.now()
        has_input = task.state == "FAILED" or task.reason == "not needed"
        return has_input and task.successor is None and task.run not in self.ended and in_time

    def admit(self, run: int, below: bool, seconds: int, take_back: int) -> None:
        self.tick()
        expected, run_id = self.next(self.runs[run], below, admission=True, holder=f"h{run}"), self.runs[run]
        given = {"scope_id": run_id, "mailbox_id": self.box, "holder": f"h{run}", "holder_session": "s"}
        admitted = self.driver.do("tasks.admit", lease_seconds=seconds, include_descendants=below, **given)
        if expected is None:
            assert admitted.status == 204
            return
        task, wanted = expected, self.needs(expected)
        assert (admitted["taskId"], admitted["taskKey"]) == (task.id, task.key)
        task.units = wanted.units
        if wanted.quota:
            self.taken.append((self.now(), wanted.quota))
        counted = [len(admitted[name]) for name in ("grants", "consumptions", "reservations")]
        assert counted == [wanted.units > 0, wanted.quota > 0, wanted.minor is not None]
        task.reserved = [Reserved(id_, wanted.minor or 0) for id_ in admitted["reservations"]]
        self.loose += task.reserved
        task.slot = task.slot or task.limited
        self.hand_out(task, admitted["attempt"], admitted["token"], f"h{run}", run_id, seconds)
        if not take_back:
            self.take_back(task)

    def take_back(self, task: Task) -> None:
        """Roll back a delivery whose client disconnected before the response."""
        self.driver.do("messages.take-back", message_id=task.message, token=task.token)
        for reserved in task.reserved:
            reserved.left = 0
        task.attempt -= 1
        self.put_back(task, self.now())

    def receive(self, run: int, below: bool) -> None:
        """Receive as a plain consumer, which gets the next task without acquiring its requirements."""
        self.tick()
        expected = self.next(self.runs[run], below, admission=False, holder="plain")
        given = {"scope_id": self.runs[run], "mailbox_id": self.box, "holder": "plain", "holder_session": "s"}
        received = self.driver.do("messages.receive", lease_seconds=5, include_descendants=below, **given)
        if expected is None:
            assert received.status == 204
            return
        message = received["message"]
        assert message["taskId"] == expected.id
        self.hand_out(expected, message["attempt"], received["token"], "plain", self.runs[run], 5)

    def hand_out(self, task: Task, attempt: int, token: str, holder: str, through: str, seconds: int) -> None:
        assert token not in {known for one in self.tasks for known in one.tokens}
        task.state, task.attempt, task.started_ms = "RUNNING", task.attempt + 1, self.now()
        assert attempt == task.attempt
        task.until_ms, task.token, task.holder, task.through = self.now() + seconds * 1000, token, holder, through
        task.tokens.append(token)
        deliveries = sum(len(one.tokens) for one in self.tasks if one.key == task.key)
        assert int(token.split(".")[1]) == deliveries, "the lease generation must increase across retries"

    def complete(self, which: int) -> None:
        self.tick()
        task = self.picked(which, "RUNNING")
        if task is not None:
            done = self.settle(task, "messages.complete", result={"payload": task.key})
            self.end(task, "SUCCEEDED", "")
            assert done["state"] == "SUCCEEDED"

    def nack(self, which: int, retry: bool, delay: int) -> None:
        self.tick()
        task = self.picked(which, "RUNNING")
        if task is None:
            return
        done = self.settle(task, "messages.nack", retry=retry, delay_seconds=delay, error="no")
        task.suspect = False
        if task.run in self.ended:
            self.end(task, "CANCELLED", "scope_cancelled")
        elif not retry or task.attempt >= MAX_ATTEMPTS:
            self.end(task, "FAILED", "handler_error: no")
        else:
            self.put_back(task, self.now() + delay * 1000)
        assert done["state"] == task.state

    def settle(self, task: Task, what: str, **given: Any) -> Result:
        for reserved in task.reserved:
            reserved.by_ms = self.now() + HOUR_MS
        return self.driver.do(what, message_id=task.message, token=task.token, **given)

    def renew(self, which: int, seconds: int) -> None:
        self.tick()
        task = self.picked(which, "RUNNING")
        if task is None:
            return
        renewed = self.driver.do("messages.renew", message_id=task.message, token=task.token, lease_seconds=seconds)
        if task.through in self.ended:
            assert renewed.code == "SCOPE_CANCELLED"
        elif task.run in self.ended:
            assert renewed.code == "STALE_CLAIM"
        else:
            task.until_ms = self.now() + seconds * 1000
            assert renewed["leaseExpiresAt"] == time_text(WALL_START_MS + task.until_ms)

    def use_a_spent_token(self, which: int, what: str) -> None:
        self.tick()
        spent = [
            (task, token)
            for task in self.tasks
            for token in task.tokens
            if task.state != "RUNNING" or token != task.token
        ]
        if spent:
            task, token = spent[-1 - which % len(spent)]
            given = {"result": {"payload": "too late"}} if what == "messages.complete" else {}
            assert self.driver.do(what, message_id=task.message, token=token, **given).code == "STALE_CLAIM"

    def cancel(self, which: int) -> None:
        self.tick()
        task = self.picked(which)
        if task is None:
            return
        if not task.ended:
            self.end(task, "CANCELLED", "not needed")
        told = self.driver.do("tasks.cancel", task_id=task.id, reason="not needed")
        assert told["state"] == task.state

    def end_run(self, which: int) -> None:
        """End a run below the root, and replace it with a new one."""
        self.tick()
        run_id = self.runs[which]
        self.driver.do("scopes.cancel", scope_id=run_id)
        self.ended.add(run_id)
        for task in self.tasks:
            if task.run == run_id and task.state == "PENDING":
                self.end(task, "CANCELLED", "scope_cancelled")
        self.runs[which] = self.new_run()

    def use_money(self, which: int, whole: bool, void: bool) -> None:
        self.tick()
        if not self.loose:
            return
        reserved = self.loose[-1 - which % len(self.loose)]
        if not reserved.left:
            return
        given = {"budget_id": self.budget, "reservation_id": reserved.id, "work_key": f"w{len(self.driver.log)}"}
        if void:
            self.driver.do("budgets.void", **given)
            reserved.left = 0
            return
        amount = reserved.left if whole else reserved.left // 2
        self.driver.do("budgets.settle", amount_minor=str(amount), **given)
        reserved.left -= amount
        self.spent += amount

    def change_what_there_is(self, total: int, limit: int, what: int, wanted: Wanted | None) -> None:
        self.tick()
        match what:
            case 0:
                self.driver.do("permits.resize", permit_id=self.pool, units=total)
                self.total = total
            case 1:
                self.driver.do("work-limits.change", work_limit_id=self.limit, max_outstanding=limit)
                self.max_outstanding = limit
            case 2:
                wanted = Wanted() if wanted is None or wanted.units > self.total else wanted
                self.driver.do("mailboxes.change", mailbox_id=self.box, requirements=wanted.told())
                self.box_wants = wanted

    def pass_time(self, ms: int) -> None:
        self.driver.advance(ms)
        self.tick()
        self.driver.apply()

    # ------------------------------------------------------------------ invariants

    def readers_see_how_each_stands(self) -> None:
        for task in self.tasks:
            told = self.driver.ask("tasks.get", task_id=task.id).body
            assert (told["state"], told["attempt"], told.get("outcomeReason", "")) == (
                task.state,
                task.attempt,
                task.reason,
            )
            assert told.get("holder", "") == task.holder
            if task.ended:
                end = (told["state"], told.get("outcomeReason"))
                assert self.final.setdefault(task.id, end) == end, "it ended twice"

    def what_is_used_is_what_live_deliveries_hold(self) -> None:
        pool = self.driver.ask("permits.get", permit_id=self.pool)
        assert pool["unitsInUse"] == sum(task.units for task in self.tasks)
        assert self.driver.ask("allowances.get", allowance_id=self.quota)["consumed"] == self.quota_used()
        budget = self.driver.ask("budgets.get", budget_id=self.budget)
        assert (budget["reservedMinor"], budget["spentMinor"]) == (str(self.reserved()), str(self.spent))
        assert self.driver.ask("work-limits.get", work_limit_id=self.limit)["outstanding"] == self.outstanding()

    def the_sums_are_those_of_all(self) -> None:
        told = self.driver.ask("ops.run", scope_id=self.root)["tasks"]
        current = [task for task in self.tasks if task.successor is None]
        assert {state: count for state, count in told.items() if count} == Counter(t.state for t in current)
        listed = self.driver.ask("tasks.list-failed", scope_id=self.root)
        failed = [(task.id, self.retryable(task)) for task in current if task.state == "FAILED"]
        assert ([(one["id"], one["retryable"]) for one in listed["tasks"]], listed["total"]) == (failed, len(failed))
        alerted = sum(one["count"] for one in self.driver.ask("ops.attention")["attention"] if one["kind"] == "FAILED")
        assert alerted == sum(self.retryable(task) for task in self.tasks if task.state == "FAILED")
        box = self.driver.ask("mailboxes.get", mailbox_id=self.box)
        assert box["ready"] + box["delayed"] == sum(task.state == "PENDING" for task in self.tasks)
        assert box["leased"] == sum(task.state == "RUNNING" for task in self.tasks)


class Chance:
    """Generates a model's steps from a seed."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.model = TasksModel(self.random.choice(["WORK", "WORK", "INBOX"]), self.random.randint(1, 2))

    def step(self) -> None:
        random, model = self.random, self.model
        which, run, asked = random.randrange(8), random.randrange(3), random.choice([0, 0, 0, 1, 2])
        below = bool(random.randrange(4))
        match random.randrange(29):
            case 0 | 1 | 2 | 3:
                self.submit(run)
            case 4 | 5 | 6 | 7 | 8:
                model.admit(asked, below, random.choice([5, 30, 600]), take_back=random.randrange(6))
            case 9:
                model.receive(asked, below)
            case 10 | 11:
                model.complete(which)
            case 12 | 13:
                model.nack(which, random.choice([True, True, False]), random.choice([0, 0, 5]))
            case 14:
                model.renew(which, random.choice([5, 600]))
            case 15 | 16:
                what = random.choice(["messages.complete", "messages.renew", "messages.take-back"])
                model.use_a_spent_token(which, what)
            case 17:
                model.cancel(which)
            case 18 if not random.randrange(3):
                model.end_run(random.randint(1, 2))
            case 19:
                model.submit_again(which)
            case 20 | 21:
                model.use_money(which, bool(random.randrange(2)), bool(random.randrange(2)))
            case 22 if not random.randrange(2):
                total, limit = random.choice([1, 2, 2, 3]), random.randint(1, 3)
                model.change_what_there_is(total, limit, random.randrange(3), random.choice(WANTED))
            case 26 | 27:
                model.retry(which, "FAILED")
            case 28:
                model.retry(which)
            case _:
                model.pass_time(random.choice(STEPS_MS))

    def submit(self, run: int) -> None:
        random = self.random
        limited, priority = random.choice([False, False, True]), random.choice([0, 0, 5, -1])
        delay, within_ms = random.choice([0, 0, 0, 5]), random.choice([None, None, None, 4_000, 40_000])
        self.model.submit(run, random.choice(WANTED), limited, priority, delay, within_ms)


@seeds(range(48), fast=2)
def test_random_walk_matches_the_model(seed: int) -> None:
    chance = Chance(seed)
    for number in range(70):
        try:
            chance.step()
            chance.model.readers_see_how_each_stands()
            chance.model.what_is_used_is_what_live_deliveries_hold()
            chance.model.the_sums_are_those_of_all()
        except Exception as failure:
            failure.add_note(f"seed {seed}, step {number}")
            raise
