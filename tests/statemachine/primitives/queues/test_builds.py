"""A task that a build declines waits for the other builds, holds nothing else up, and is reported."""

import pytest

from runstate_statemachine.primitives.queues import builds
from runstate_statemachine.primitives.queues.selection import dispatch
from tests.statemachine.diagnostics.test_utilization import found
from tests.statemachine.support.failures import Jobs

REMEDY = "start the image or commit of build 'old' with `RUNSTATE_BUILD=old RUNSTATE_LEFTOVERS=1`"


class Refunds(Jobs):
    def take(self, build, **fields):
        """Return the key of the task that a build gets, or None."""
        self.held = self.admit(history_format=1, build=build, lease_seconds=3600, **fields)
        return self.held["taskKey"] if self.held.status == 200 else None

    def decline(self, build, recorded_by=("old",), **fields):
        return self.nack(self.held, decline={"build": build, "recordedBy": list(recorded_by)}, **fields)

    def record(self):
        delivery = {"message_id": self.held["messageId"], "token": self.held["token"]}
        self.driver.do(
            "messages.append-steps", format=1, records=[{"number": 1, "kind": "step", "body": ""}], **delivery
        )

    def declined(self, key, recorded_by=("old",), **fields):
        """Return the ID of a new task that the build `new` has declined."""
        task_id = self.submit(key, **fields)
        assert self.take("new") == key
        self.record()
        assert self.decline("new", recorded_by)["declined"]
        return task_id

    def complete(self):
        self.driver.do("messages.complete", message_id=self.held["messageId"], token=self.held["token"])


@pytest.fixture
def jobs(driver):
    return Refunds(driver, "refunds")


@pytest.mark.parametrize(
    "taker", [{"build": "old"}, {"build": "fix"}, {"build": None}, {"build": "old", "leftovers": True}]
)
def test_declined_task_goes_to_any_other_build_with_all_its_attempts(jobs, taker):
    task_id = jobs.declined("parked")
    assert [jobs.get(task_id)[name] for name in ("state", "lastError", "declinedBy")] == ["PENDING", "bug", ["new"]]
    assert jobs.take("new") is None
    assert (jobs.take(**taker), jobs.held["attempt"], jobs.held["redelivered"]) == ("parked", 1, True)


@pytest.mark.parametrize("build", ["old", None])
def test_task_has_the_build_that_finished_it(driver, jobs, build):
    task_id = jobs.declined("parked")
    jobs.submit("fresh", delay_seconds=60)
    assert [task["build"] for task in driver.ask("tasks.list", declined=True)["tasks"]] == ["new"]
    jobs.take(build)
    jobs.complete()
    assert driver.ask("tasks.list", ids=task_id)["tasks"][0].get("build") == build
    assert len(driver.ask("tasks.list", build="old")["tasks"]) == (build == "old")


def test_worker_for_leftovers_takes_no_other_task(jobs):
    jobs.submit("fresh")
    assert (jobs.take("old", leftovers=True), jobs.take("old")) == (None, "fresh")


def test_task_is_declined_only_if_it_would_fail(driver, jobs):
    driver.do("mailboxes.change", mailbox_id=jobs.queue, max_attempts=2)
    jobs.submit("parked")
    jobs.take("new")
    jobs.record()
    assert "declined" not in jobs.decline("new", delay_ms=0).body
    assert (jobs.take("new"), jobs.held["attempt"]) == ("parked", 2)
    assert jobs.decline("new").body == jobs.decline("new").body  # the second is a repeated request
    jobs.submit("without steps")
    jobs.take("new")
    assert jobs.decline("new", [], retry=False)["declined"]
    assert (jobs.take("new"), jobs.take("old", leftovers=True)) == (None, "parked")
    assert jobs.take("old", leftovers=True) == "without steps"


def test_task_remembers_only_the_latest_builds(jobs):
    task_id = jobs.declined("parked")
    for number in range(builds.BUILDS_MAX):
        jobs.take(str(number))
        jobs.decline(str(number))
    assert jobs.get(task_id)["declinedBy"] == list("01234567")


def test_priorities_order_declined_tasks_among_the_others(jobs):
    jobs.declined("low", priority=0)
    jobs.declined("high", priority=2)
    jobs.submit("middle", priority=1)
    assert [jobs.take("fix") for _ in range(3)] == ["high", "middle", "low"]


@pytest.mark.parametrize(
    ("limit", "overtakes"), [({}, True), ({"per_partition": 2}, True), ({"per_partition": 1}, False)]
)
def test_declined_task_holds_back_only_a_partition_that_promises_an_order(jobs, limit, overtakes):
    jobs.declined("parked", partition="acme", **limit)
    jobs.submit("later", partition="acme", **limit)
    assert jobs.take("new") == ("later" if overtakes else None)
    assert jobs.take("old", leftovers=True) == "parked"
    jobs.complete()
    assert jobs.take("new") == (None if overtakes else "later")


def test_declined_tasks_keep_the_limit_of_their_partition(jobs):
    acme = {"partition": "acme", "per_partition": 2}
    for key in "ab":
        jobs.declined(key, **acme)
    for key in "cd":
        jobs.submit(key, **acme)
    assert [jobs.take("new"), jobs.take("old", leftovers=True), jobs.take("fix")] == ["c", "a", None]


def test_next_build_tries_every_declined_task_of_a_partition(jobs):
    for key in "ab":
        jobs.declined(key, partition="acme")
    jobs.driver.apply(advance_ms=1)
    assert jobs.take("fix") == "a"
    jobs.decline("fix")
    assert jobs.take("fix") == "b"


def test_declined_tasks_hide_no_other_key_of_a_split_budget(driver, jobs, monkeypatch):
    monkeypatch.setattr(dispatch, "KEY_BUCKETS_MAX", 1)
    budget = driver.do("budgets.create", name="llm", currency="USD", scale=0, limit_minor="1", by_tag="customer")["id"]
    needs = {"requirements": {"budgets": [{"name": "llm", "reserveMinor": "2"}]}}
    for key in ("declined", "other"):
        run = driver.do("scopes.create", parent_id=jobs.run, tags={"customer": key})["id"]
        driver.do("budgets.change", budget_id=budget, limit_minor="10")
        jobs.submit(key, scope_id=run, **needs)
        jobs.take("new")
        jobs.record()
        jobs.decline("new" if key == "declined" else "another")
    driver.do("budgets.change", budget_id=budget, limit_minor="1")
    assert jobs.take("old") is None  # which parks both
    driver.do("budgets.change", budget_id=budget, limit_minor="10")
    assert [jobs.take("new"), jobs.take("old", leftovers=True)] == ["other", "declined"]


def test_wake_gives_a_task_back(driver, jobs):
    driver.do("tasks.wake", task_id=jobs.declined("parked", partition="acme"))
    assert (jobs.take("old", leftovers=True), jobs.take("new")) == (None, "parked")


def test_all_declined_tasks_of_a_queue_are_given_back_in_batches(driver, jobs):
    for number in range(130):
        jobs.declined(str(number), [f"build {number % 2}"], partition="acme")
    batch = {"nextCursor": None}
    changed = []
    while not changed or batch["nextCursor"]:
        batch = driver.do("tasks.wake-declined", mailbox_id=jobs.queue, cursor=batch["nextCursor"])
        changed.append(batch["changed"])
    assert (sum(changed), len(changed) > 1) == (130, True)
    assert (jobs.take("old", leftovers=True), jobs.take("new")) == (None, "0")


def test_every_report_names_the_build_and_none_blames_the_workers(driver, jobs):
    task_id = jobs.declined("parked")
    jobs.declined("second", partition="acme")
    assert driver.ask("ops.attention")["attention"] == []
    driver.apply(advance_ms=600_000)
    (alert,) = driver.ask("ops.attention")["attention"]
    assert alert["message"] == f"Queue 'refunds' has 2 jobs that a build could not replay. To finish them, {REMEDY}."
    (reason,) = driver.ask("ops.explain", id=task_id)["reasons"]
    assert reason == {"code": "DECLINED", "message": f"build 'new' could not replay it; {REMEDY}", "name": "old"}
    queue = driver.ask("ops.queue", mailbox_id=jobs.queue).body
    assert [(each["build"], each["count"], each["remedy"]) for each in queue["declined"]] == [("old", 2, REMEDY)]
    assert (queue["needs"], "untakenSince" in queue, queue["partitions"][0]["waiting"]) == ([], False, 1)
    assert found(driver)["queue", "refunds"].by_build == {"old": 2}
    (page,) = driver.ask("streams.read", streams=[{"taskId": task_id, "include": ["status"]}])["pages"]
    assert (page["status"]["state"], page["status"]["hasWorker"]) == ("queued", False)


def test_build_that_has_declined_a_task_is_not_recommended(driver, jobs):
    task_id = jobs.declined("parked")
    jobs.take("old")
    jobs.decline("old", ["new"])
    (reason,) = driver.ask("ops.explain", id=task_id)["reasons"]
    assert reason["message"].startswith("builds 'new', 'old' could not replay it; deploy a fix")
