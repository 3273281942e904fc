"""Partitions: round robin, order and limits. A task's key starts with the letter that names its partition."""

from random import Random

import msgspec
import pytest

from runstate_statemachine.primitives.queues import suspects
from runstate_statemachine.primitives.queues.partitions import PARTITIONS
from runstate_statemachine.primitives.tasks.admission import AdmitTask
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.work import executed_lines


class Jobs:
    def __init__(self, **options):
        self.driver = driver = Driver(**{"reload_every": 7} | options)
        self.run = driver.do("scopes.create")["id"]
        self.box = driver.do("mailboxes.create", name="jobs", max_attempts=1000)["id"]
        self.poll = AdmitTask(self.run, self.box, "ann", "s", lease_seconds=5, include_descendants=True)
        self.ids, self.leases = {}, {}

    def child(self):
        return self.driver.do("scopes.create", parent_id=self.run)["id"]

    def send(self, keys, **fields):
        for key in keys.split():
            request = {"scope_id": self.run, "mailbox_id": self.box, "task_key": key, "partition": key[0]} | fields
            self.ids[key] = self.driver.do("tasks.submit", **request)["taskId"]

    def admit(self, count=64):
        admitted = self.driver.do("tasks.admit-many", max_tasks=count, **msgspec.to_builtins(self.poll))
        tasks = [] if admitted.status == 204 else admitted["tasks"]
        self.leases |= {task["taskKey"]: {"message_id": task["messageId"], "token": task["token"]} for task in tasks}
        return " ".join(task["taskKey"] for task in tasks)

    def end(self, key, how="complete", **fields):
        assert self.driver.do(f"messages.{how}", **self.leases.pop(key), **fields).status == 200

    def offer(self):
        return self.driver.first.offer("tasks.admit", self.poll, self.driver.space, self.driver.actor)

    def partitions(self):
        return {one.name: one.size for one in self.driver.first.store.rows(PARTITIONS).all()}


@pytest.fixture
def jobs():
    return Jobs()


def test_partitions_take_turns_across_runs(jobs):
    for key in ("a1", "a2", "a3", "a4", "b1", "b2", "c1"):
        jobs.send(key, scope_id=jobs.child())
    assert jobs.admit() == "a1 b1 c1 a2 b2 a3 a4"


def test_task_without_a_partition_waits_for_one_round(jobs):
    jobs.send("a1 a2 a3")
    jobs.send("plain", partition=None)
    assert jobs.admit() == "a1 plain a2 a3"


def test_higher_priority_does_not_cost_a_partition_its_turn(jobs):
    jobs.send("a1 b1")
    jobs.send("a2 a3 c1", priority=1)
    assert jobs.admit() == "a2 c1 a3 a1 b1"


def test_cancelled_head_passes_its_turn_on(jobs):
    jobs.send("a1 a2 b1")
    jobs.driver.do("tasks.cancel", task_id=jobs.ids["a1"])
    assert jobs.admit() == "a2 b1"


def test_top_level_runs_have_separate_partitions(jobs):
    jobs.send("a1", scope_id=jobs.driver.do("scopes.create")["id"], per_partition=1)
    jobs.send("a2", per_partition=1)
    assert jobs.admit() == "a2"


@pytest.mark.parametrize(("keep_position", "first"), [(False, "a2"), (True, "")])
def test_task_sent_with_a_delay_holds_back_others_only_if_it_keeps_its_position(jobs, keep_position, first):
    jobs.send("a1", per_partition=1, delay_ms=60_000, keep_position=keep_position)
    jobs.send("a2", per_partition=1)
    assert jobs.admit() == first


def test_head_that_lacks_a_resource_holds_back_only_its_partition(jobs):
    jobs.driver.do("permits.create", name="gpu", units=1)
    jobs.send("a1 b1", requirements={"pools": [{"name": "gpu"}]})
    jobs.send("b2 c1")
    assert jobs.admit() == "a1 c1"
    reasons = jobs.driver.ask("ops.explain", id=jobs.ids["b2"])["reasons"]
    assert [reason["code"] for reason in reasons] == ["PARTITION", "UNITS"]


@pytest.mark.slow
def test_admission_does_no_more_work_with_many_partitions():
    def lines(partitions):
        jobs = Jobs(reload_every=10**9, checked=False)
        for start in range(0, 1_000, 125):
            tasks = [{"taskKey": str(n), "partition": str(n % partitions)} for n in range(start, start + 125)]
            jobs.driver.do("tasks.submit-many", scope_id=jobs.run, mailbox_id=jobs.box, tasks=tasks)
        assert len(jobs.partitions()) == partitions
        return executed_lines(lambda: (jobs.offer(), jobs.admit(5)))

    assert lines(500) < 1.1 * lines(10)


LIMITS = {"a": 1, "b": 2, "c": None}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_order_and_limits_hold_through_random_changes(seed, monkeypatch):
    monkeypatch.setattr(suspects, "FIRST_ISOLATED_ATTEMPT", 1000)
    jobs, random = Jobs(reload_every=25, checked=False), Random(seed)
    driver, runs = jobs.driver, [jobs.child(), jobs.child()]
    unfinished, delayed = {}, set()  # the run of each key, in the order of submission

    def startable(name):
        keys = [key for key in unfinished if key[0] == name]
        if LIMITS[name] == 1:
            keys = keys[:1]
        free = (LIMITS[name] or len(keys)) - sum(key in jobs.leases for key in keys)
        return [key for key in keys if key not in jobs.leases and key not in delayed][:free]

    for step in range(300):
        before, action = jobs.offer(), random.randrange(12)
        if action < 3 or not unfinished:
            key = f"{random.choice('abc')}{step}"
            unfinished[key] = random.choice(runs)
            jobs.send(key, scope_id=unfinished[key], per_partition=LIMITS[key[0]])
        elif action < 6:
            expected = {name: startable(name) for name in LIMITS}
            for key in jobs.admit(random.randint(1, 4)).split():
                assert key == expected[key[0]].pop(0)
        elif action < 9 and jobs.leases:
            key, how = random.choice(list(jobs.leases)), random.choice(["complete", "take-back", "nack", "postpone"])
            fields = {"nack": {"retry": True, "delay_ms": 5_000}, "postpone": {"delay_ms": 5_000}}.get(how, {})
            jobs.end(key, how, **fields)
            if fields:
                delayed.add(key)
            elif how == "complete":
                del unfinished[key]
        elif action == 9:
            key = random.choice(list(unfinished))
            driver.do("tasks.wake" if key in delayed else "tasks.cancel", task_id=jobs.ids[key])
            if key not in delayed:
                del unfinished[key]
            delayed.discard(key)
            jobs.leases.pop(key, None)
        elif action == 10:
            if not random.randrange(4):
                runs.append(jobs.child())
                driver.do("scopes.cancel", scope_id=runs.pop(0))
                unfinished = {key: run for key, run in unfinished.items() if run in runs}
            driver.apply(advance_ms=5_000)  # ends every lease and delay
            jobs.leases.clear()
            delayed.clear()
        count = jobs.offer().count
        assert count == sum(len(startable(name)) for name in LIMITS)
        assert before.count or not count or set(before.topics) & set(driver.applied.touched), "a worker was not woken"
        names = [key[0] for key in unfinished]
        assert jobs.partitions() == {name: names.count(name) for name in names}
