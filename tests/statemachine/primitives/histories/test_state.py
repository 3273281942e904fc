"""Histories keep their limits, read the same during a sweep as after it, and are deleted with their tasks."""

import pytest

from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import RECORDS, SENT
from runstate_statemachine.primitives.histories.state import HISTORIES
from tests.statemachine.support.driver import Driver

DAY_MS = 86_400_000
WORKER = {"holder": "ann", "holder_session": "s", "lease_seconds": 3600, "include_descendants": True}


class Job:
    """A running task, with requests for its history."""

    def __init__(self, driver, *, in_group=False):
        self.driver, self.last = driver, 0
        self.run, self.queue = driver.do("scopes.create")["id"], driver.do("mailboxes.create", name="tickets")["id"]
        if in_group:
            where = {"parent_scope_id": self.run, "mailbox_id": self.queue}
            group = driver.do("groups.create", condition="ALL_TERMINAL", expected_members=1, **where)
            driver.do("groups.submit", group_id=group["groupId"], task_key="k", input=1)
            driver.do("groups.close", group_id=group["groupId"])
        else:
            driver.do("tasks.submit", scope_id=self.run, mailbox_id=self.queue, task_key="k")
        self.admit()

    def admit(self):
        task = self.driver.do("tasks.admit", scope_id=self.run, mailbox_id=self.queue, history_format=1, **WORKER)
        self.id, self.delivery = task["taskId"], {"message_id": task["messageId"], "token": task["token"]}

    def append(self, *records, **fields):
        numbered = [{"number": self.last + n, "body": "", **one} for n, one in enumerate(records, 1)]
        result = self.driver.do("messages.append-steps", format=1, records=numbered, **fields, **self.delivery)
        self.last += 0 if result.code else len(records)
        return result

    def fill(self, count, body="reply"):
        for done in range(0, count, 64):
            assert not self.append(*[{"kind": "model", "body": body}] * min(64, count - done)).code

    def send(self, data=1):
        return self.driver.do("tasks.send", task_id=self.id, topic="chat", data=data)

    def fail(self):
        assert self.driver.do("messages.nack", retry=False, **self.delivery)["state"] == "FAILED"

    def pages(self, **query):
        after = {}
        while True:
            page = self.driver.ask("tasks.steps", task_id=self.id, bodies=True, **query, **after)
            yield page.body
            if not page["more"]:
                return
            after = {"after_record": page["nextRecord"], "after_message": page["nextMessage"]}

    def read(self):
        pages = list(self.pages())
        lists = {name: [one for page in pages for one in page[name]] for name in ("records", "messages")}
        return pages[-1] | lists


@pytest.fixture
def driver():
    driver = Driver(reload_every=50, checked=False)
    driver.actor = driver.key("all", "admin", "read", "resource_config", "work")
    return driver


def finish_sweeps(driver):
    """Apply entries until no work continues. Return the most records that one of them changed."""
    most = 0
    driver.first.freeze()
    while driver.first.is_due(driver.lease_ms + 1, driver.wall_ms + 1):
        driver.apply(advance_ms=1)
        most = max(most, len(driver.first.freeze().dirty))
    return most


def stored(driver):
    return [len(driver.first.store.rows(table)) for table in (HISTORIES, RECORDS, SENT)]


@pytest.mark.slow
def test_full_history_rejects_a_record_until_one_is_discarded(driver):
    driver.reload_every = 10**9
    job = Job(driver)
    job.fill(10_000)
    full = job.append({"kind": "note"})
    assert (full.code, full.details) == ("RESOURCE_EXHAUSTED", {"historyFull": True})
    assert job.append({"kind": "note"}, discard=[7])["lastRecord"] == 10_001
    assert [len(page["records"]) for page in job.pages()] == [1_000] * 10 + [1]

    job.fail()
    assert driver.do("tasks.retry", task_id=job.id, from_step=100).status == 201
    before = job.read()
    assert (before["recordCount"], before["bytes"]) == (98, 98 * len("reply"))
    assert 0 < finish_sweeps(driver) <= histories.STEP_RECORDS + 1
    assert job.read() == before


def test_received_data_counts_against_the_bytes_of_a_history(driver):
    job = Job(driver)
    job.fill(279, "x" * 60_000)
    job.send("x" * 60_000)
    job.append({"kind": "wait"})
    assert job.append({"kind": "outcome", "ends": 280, "receives": 1}).details == {"historyFull": True}
    assert max(len(page["records"]) for page in job.pages()) == 18
    assert not job.append({"kind": "outcome", "ends": 280, "receives": 1}, discard=[1]).code
    assert job.read()["bytes"] == 279 * 60_000 + len('""')


def test_discarded_records_are_limited_too(driver, monkeypatch):
    monkeypatch.setattr(histories, "NUMBER_MAX", 2)
    job = Job(driver)
    job.fill(2)
    assert job.append({"kind": "note"}, discard=[1, 2]).details == {"historyFull": True}


def test_receiving_a_message_makes_room_for_another(driver):
    job = Job(driver)
    driver.apply([driver.operation("tasks.send", task_id=job.id, topic="chat", data=1)] * 1_000)
    assert job.send().code == "RESOURCE_EXHAUSTED"
    job.append({"kind": "wait"}, {"kind": "outcome", "ends": 1, "receives": 500})
    assert job.send()["number"] == 1_001
    assert [one["number"] for one in job.read()["messages"]] == list(range(1, 1_002))


def test_full_space_accepts_finished_work_but_no_new_step(driver):
    job = Job(driver)
    job.append({"kind": "step"})
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 1})
    assert not job.append({"kind": "model"}, {"kind": "outcome", "ends": 1}).code
    assert job.append({"kind": "step"}).details == job.send().details == {"spaceFull": True}


@pytest.mark.parametrize("second", [1, 30, 64, 65, 100, 131, 150])
def test_second_rewind_during_the_sweep_of_the_first(driver, monkeypatch, second):
    monkeypatch.setattr(histories, "STEP_RECORDS", 1)
    job = Job(driver)
    job.append({"kind": "step", "body": "start"})
    job.fill(128)
    job.append({"kind": "outcome", "ends": 1})
    job.fail()
    job.id = driver.do("tasks.retry", task_id=job.id, from_step=65)["taskId"]
    job.admit()
    job.fill(20)
    assert not job.append({"kind": "outcome", "ends": 1, "failed": True, "body": "error"}).code
    job.fail()
    driver.do("tasks.retry", task_id=job.id, from_step=second)

    before, live = job.read(), [number for number in (*range(1, 65), *range(131, 152)) if number < second]
    assert [one["number"] for one in before["records"] if "body" in one] == live
    assert (before["recordCount"], before["bytes"]) == (len(live), 5 * len(live))
    assert before["records"][0]["state"] == "started"
    finish_sweeps(driver)
    assert job.read() == before
    assert sum("reply" in repr(one) for one in driver.first.store.rows(RECORDS).all()) == len(live[1:])


def test_success_frees_the_storage_of_bodies_and_data(driver):
    def consumers():
        return {one["kind"]: (one["name"], one["bytes"] // 1_000) for one in driver.ask("ops.storage")["consumers"]}

    job = Job(driver)
    job.fill(40, "x" * 60_000)
    job.append({"kind": "part", "body": "x" * 60_000})
    job.send("x" * 60_000)
    assert (consumers()["STEPS"], consumers()["SENT"]) == (("tickets", 2_470), ("tickets", 60))
    driver.do("messages.complete", **job.delivery)
    before = job.read()
    assert finish_sweeps(driver) < 20
    assert (job.read()["records"], stored(driver)) == (before["records"], [1, 40, 1])
    assert (consumers()["STEPS"], consumers()["SENT"]) == (("tickets", 10), ("tickets", 0))


def test_kept_content_counts_as_storage_until_its_deadline(driver):
    def stored_kb():
        return sum(one["bytes"] for one in driver.ask("ops.storage")["consumers"] if one["kind"] == "STEPS") // 1_000

    job = Job(driver)
    job.fill(1_500, "x" * 1_000)
    job.send("approved")
    job.send("unread")
    job.append({"kind": "wait"}, {"kind": "outcome", "ends": 1_501, "receives": 1}, keep_ms=DAY_MS)
    before = job.read()
    driver.do("messages.complete", **job.delivery)
    finish_sweeps(driver)
    driver.advance(DAY_MS - 1_000)
    kept = job.read()
    assert (kept["records"], stored_kb()) == (before["records"], 1_889)
    assert [(one["state"], one.get("data")) for one in kept["messages"]] == [
        ("received", "approved"),
        ("discarded", None),
    ]

    driver.apply(advance_ms=1_000)
    after = job.read()
    assert (after["bytes"], "keptUntil" in kept, "keptUntil" in after) == (0, True, False)
    assert not any({"body", "data"} & one.keys() for one in after["records"] + after["messages"])
    assert 0 < finish_sweeps(driver) <= histories.STEP_RECORDS + 3
    assert (job.read(), stored_kb()) == (after, 388)


def test_deadline_of_kept_content_does_not_bring_back_a_deleted_history(driver):
    job = Job(driver)
    job.fill(1_500)
    job.append(keep_ms=DAY_MS)
    driver.do("messages.complete", **job.delivery)
    driver.advance(DAY_MS - 3)
    driver.do("purges.create", scope_id=job.run, results_older_than_seconds=0)
    finish_sweeps(driver)
    assert stored(driver) == [0, 0, 0]


def test_one_step_is_read_with_its_parts_and_outcome_in_bounded_pages(driver):
    job, part = Job(driver), {"kind": "part", "body": "x" * 60_000}
    job.append({"kind": "step"}, *[part] * 20, {"kind": "model"}, part, {"kind": "wait"})
    job.send("other")
    job.send("approved")
    job.append({"kind": "outcome", "ends": 1}, *[part] * 20, {"kind": "outcome", "ends": 24, "receives": 2})

    def selected(number, name="records"):
        return [[one["number"] for one in page[name]] for page in job.pages(number=number)]

    assert selected(1) == [[*range(1, 20)], [20, 21, *range(25, 42)], [*range(42, 46)]]
    assert (selected(22), selected(24), selected(47)) == ([[22, 23]], [[24, 46]], [[]])
    assert (selected(22, "messages"), selected(24, "messages")) == ([[]], [[2]])


def end_run(driver, job):
    driver.do("scopes.cancel", scope_id=job.run)


DELETIONS = {
    "retention of the task": lambda driver, job: driver.advance(31 * DAY_MS),
    "retention of the run": lambda driver, job: (end_run(driver, job), driver.advance(8 * DAY_MS)),
    "purge of the run": lambda driver, job: (end_run(driver, job), driver.do("purges.create", scope_id=job.run)),
    "purge of results": lambda driver, job: driver.do("purges.create", scope_id=job.run, results_older_than_seconds=0),
    "deletion of the space": lambda driver, job: driver.do("spaces.delete", space_id=driver.space),
}


@pytest.mark.parametrize("how", DELETIONS)
@pytest.mark.parametrize(
    ("ending", "keep_ms"), [("messages.complete", None), ("messages.complete", 365 * DAY_MS), ("tasks.cancel", None)]
)
def test_history_is_deleted_with_its_task_in_bounded_steps(driver, how, ending, keep_ms):
    job = Job(driver)
    job.fill(1_500)
    job.append(keep_ms=keep_ms)
    job.send()
    driver.do(ending, **(job.delivery if ending == "messages.complete" else {"task_id": job.id}))
    DELETIONS[how](driver, job)
    assert finish_sweeps(driver) < 800
    assert stored(driver) == [0, 0, 0]


def test_automatic_purge_stops_once_a_history_has_made_room(driver):
    job, newer = Job(driver), driver.do("scopes.create")["id"]
    job.fill(1_500)
    job.fail()
    end_run(driver, job)
    driver.do("scopes.cancel", scope_id=newer, advance_ms=1)
    driver.do("spaces.change", space_id=driver.space, settings={"maxRecords": 1_000}, advance_ms=3_660_000)
    finish_sweeps(driver)
    assert (stored(driver), driver.ask("scopes.get", scope_id=newer).status) == ([0, 0, 0], 200)


@pytest.mark.parametrize("in_group", [False, True])
def test_history_outlives_the_generation_that_began_it_at_level_4(in_group):
    driver = Driver(feature_level=4)
    driver.actor = driver.key("all", "admin", "read", "resource_config", "work")
    job = Job(driver, in_group=in_group)
    job.fill(3)
    job.fail()
    before, first = job.read(), job.id
    job.id = driver.do("tasks.retry", task_id=first)["taskId"]
    driver.do("purges.create", scope_id=job.run, results_older_than_seconds=0)
    finish_sweeps(driver)
    assert (driver.ask("tasks.get", task_id=first).code, job.read()) == ("NOT_FOUND", before)


def test_first_generation_leads_to_the_newest_after_many_retries(driver):
    job = Job(driver)
    first = job.id
    job.fill(1)
    for _ in range(70):
        job.fail()
        driver.do("tasks.retry", task_id=job.id)
        job.admit()
    assert driver.do("tasks.send", task_id=first, topic="chat", data=7)["number"] == 1
    assert [one["data"] for one in job.read()["messages"]] == [7]


def test_tasks_with_the_same_origin_have_different_history_ids(driver):
    job = Job(driver)
    imported = driver.do("tasks.submit", scope_id=job.run, mailbox_id=job.queue, task_key="other", origin_id=job.id)
    assert driver.ask("tasks.steps", task_id=imported["taskId"])["historyId"] != job.read()["historyId"]


def test_alert_names_the_worker_that_a_job_with_steps_needs(driver):
    job = Job(driver)
    job.fill(1)
    driver.do("messages.postpone", delay_ms=0, **job.delivery)
    driver.apply(advance_ms=60_000)
    (alert,) = driver.ask("ops.attention")["attention"]
    assert (alert["kind"], "`durable=True`" in alert["message"]) == ("NO_WORKER", True)
