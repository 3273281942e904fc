"""Tasks whose budget key is short are parked: they cost other keys nothing, and start once the key has money."""

from random import Random

import pytest

from runstate_statemachine.primitives.queues import lifecycle
from runstate_statemachine.primitives.queues.selection import dispatch, unparking
from tests.statemachine.support.driver import Driver, SingleDriver
from tests.statemachine.support.money import Money
from tests.statemachine.support.work import executed_lines

WORKER = {"holder": "ann", "holder_session": "s"}
DAY_MS = 86_400_000


def needs(reserve="0.60", **more):
    return {"budgets": [{"name": "llm", "reserve": reserve}], **more}


class Shop:
    """A queue whose jobs reserve $0.60 of a customer's daily $1."""

    def __init__(self, driver, **queue):
        self.driver, self.money = driver, Money(driver, 100, by_tag="customer", reset_every="DAY")
        self.queue = driver.do("mailboxes.create", name="jobs", **{"requirements": needs(), **queue})["id"]

    def request(self, customer):
        return self.driver.do("scopes.create", parent_id=self.money.run, tags={"customer": customer})["id"]

    def send(self, run, key, **options):
        return self.driver.do("tasks.submit", scope_id=run, mailbox_id=self.queue, task_key=key, **options)

    def budget(self, action, **fields):
        result = self.driver.do(f"budgets.{action}", budget_id=self.money.budget, **fields)
        assert not result.code, result
        return result

    def spent(self, customer):
        """Return a new run of a customer who has nothing left."""
        self.budget("charge", scope_id=(run := self.request(customer)), holder="ann", amount="1", work_key=run)
        return run

    def admit(self, run=None, most=64):
        where = {"scope_id": run or self.money.run, "mailbox_id": self.queue, "include_descendants": True}
        result = self.driver.do("tasks.admit-many", max_tasks=most, lease_seconds=3600, **where, **WORKER)
        return [] if result.status == 204 else result["tasks"]

    def started(self, run=None):
        return [task["taskKey"] for task in self.admit(run)]

    def finish_unparking(self):
        self.driver.apply(advance_ms=1)
        while len(self.driver.first.store.rows(unparking.UNPARKINGS)):
            self.driver.apply(advance_ms=1)


@pytest.mark.parametrize("waiting", [100, pytest.param(10_000, marks=pytest.mark.slow)])
def test_waiting_keys_do_not_slow_another_key_or_fail_jobs(waiting):
    shop = Shop(Driver(reload_every=10**9, checked=False) if waiting == 100 else SingleDriver())
    shop.budget("set-key-limit", key="paying", limit_minor="100000")

    def cost():
        run, started = shop.request("paying"), []
        for n in range(16):
            shop.send(run, str(n))
        lines = executed_lines(lambda: started.extend(shop.started()))
        assert len(started) == 16
        return lines

    alone = cost()
    for n in range(waiting):
        shop.send(shop.spent(str(n)), "job")
        assert not shop.started()
    assert cost() < 1.1 * alone
    stats = shop.driver.ask("ops.queue", mailbox_id=shop.queue)
    assert (stats["ready"], stats["failed"]) == (waiting, 0)


RELIEFS = {
    "own limit": lambda shop: shop.budget("set-key-limit", key="acme", limit_minor="200"),
    "limit of the budget": lambda shop: shop.budget("change", limit_minor="200"),
    "reset": lambda shop: shop.driver.advance(DAY_MS),
    "requirements": lambda shop: shop.driver.do("mailboxes.change", mailbox_id=shop.queue, requirements={}),
}


@pytest.mark.parametrize("relief", RELIEFS)
@pytest.mark.parametrize("found_at_level", [3, 4])
def test_parked_task_starts_with_the_first_poll_after_a_change(relief, found_at_level):
    shop = Shop(Driver(feature_level=found_at_level))
    shop.send(shop.spent("acme"), "job")
    assert not shop.started()
    shop.driver.raise_feature_level(4)
    assert not shop.started()
    RELIEFS[relief](shop)
    assert shop.started() == ["job"]


def test_key_with_a_backlog_rewrites_only_its_first_task_for_each_job():
    shop = Shop(Driver(reload_every=50, checked=False))
    for n in range(40):
        shop.send(shop.request("acme"), str(n))
    for n in range(5):
        shop.driver.first.store.take_dirty()
        (task,) = shop.admit()
        assert task["taskKey"] == str(n)
        shop.budget("void", reservation_id=task["reservations"][0], work_key="k")
        shop.finish_unparking()
    assert [table for table, _ in shop.driver.first.store.take_dirty()].count("messages") == 2


def test_plain_receive_gets_a_parked_task_and_wakes_the_polls_for_those_behind_it(driver):
    shop = Shop(driver)
    shop.send(run := shop.spent("acme"), "job")
    assert not shop.started()
    assert driver.do("messages.receive", scope_id=run, mailbox_id=shop.queue, **WORKER)["message"]["taskKey"] == "job"
    assert lifecycle.subtree_topic(shop.queue, run) in driver.applied.touched


def test_parked_tasks_count_against_the_limit_on_requirements_without_their_keys(driver, monkeypatch):
    monkeypatch.setattr(dispatch, "BUCKETS_MAX", 1)
    shop = Shop(driver)
    for customer in "ab":
        assert shop.send(shop.spent(customer), "job").status == 201
        assert not shop.started()
    assert shop.send(shop.request("c"), "job", requirements=needs("0.70")).code == "RESOURCE_EXHAUSTED"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_random_traffic_starts_the_same_tasks_as_checking_every_key(seed, monkeypatch):
    """Feature level 3 checks every key in every selection, so it is the model."""
    monkeypatch.setattr(unparking, "AT_ONCE", 1)
    monkeypatch.setattr(unparking, "STEP_RECORDS", 2)
    monkeypatch.setattr(dispatch, "KEY_BUCKETS_MAX", 1)
    histories = []
    for level in (3, 4):
        random, driver = Random(seed), Driver(feature_level=level, reload_every=40, checked=False)
        shop = Shop(driver, mode="WORK" if seed % 4 else "INBOX")
        runs, sent, running, holds, history = [shop.request(name) for name in "aaabbc"], [], [], [], []
        for step in range(200):
            run = random.choice(runs)
            match random.randrange(14):
                case 0 | 1 | 2 | 3:
                    options = [{}, {"requirements": needs("0.30")}, {"priority": 1}, {"partition": "p"}]
                    sent.append(shop.send(run, str(step), **random.choice(options[: 4 if seed % 4 else 2]))["taskId"])
                case 4 | 5 | 6:
                    tasks = shop.admit(random.choice([run, None]), most=random.randint(1, 3))
                    running += tasks
                    history += [(step, task["taskKey"]) for task in tasks]
                case 7 | 8 if running:
                    task = running.pop(random.randrange(len(running)))
                    shop.budget(
                        "settle", reservation_id=task["reservations"][0], amount="0.1", work_key="k", final=True
                    )
                    driver.do("messages.complete", message_id=task["messageId"], token=task["token"])
                case 9 if sent:
                    driver.do("tasks.cancel", task_id=random.choice(sent))
                case 10:
                    shop.budget("set-key-limit", key=random.choice("abc"), limit_minor=str(random.randint(50, 300)))
                case 11:
                    hold = driver.do("holds.acquire", scope_id=run, requirements=needs(), wait_ms=1000, **WORKER)
                    holds += [hold] if hold.status == 202 else []
                case 12 if holds:
                    driver.resume(holds.pop(), leave=True)
                case 13:
                    shop.budget("change", limit_minor=str(random.randint(60, 200)))
            shop.finish_unparking()
            driver.advance(2000 - driver.lease_ms % 2000)
            shop.finish_unparking()
            driver.advance(100 - driver.lease_ms % 100)
        histories.append(history)
    assert histories[0] == histories[1] != []
