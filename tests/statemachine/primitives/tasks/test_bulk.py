"""The bounds, limits and stored responses of bulk operations. `models/test_bulk_model.py` checks what they compute."""

from __future__ import annotations

from typing import Any

import pytest

from runstate_statemachine.core import steps
from runstate_statemachine.idempotency.state import RESPONSES
from runstate_statemachine.tenancy import metering
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

KEY = ("k", b"fingerprint")


class Jobs:
    """A run and a queue."""

    def __init__(self, feature_level: int | None = None) -> None:
        self.driver = driver = Driver(checked=False, reload_every=3, feature_level=feature_level)
        run, queue = driver.do("scopes.create")["id"], driver.do("mailboxes.create", name="jobs")["id"]
        self.where = {"scope_id": run, "mailbox_id": queue}

    def submit(self, inputs: list[Any], **fields: Any) -> Result:
        tasks = [{"taskKey": f"t{number}", "input": one, **fields} for number, one in enumerate(inputs)]
        return self.driver.do("tasks.submit-many", **self.where, tasks=tasks)

    def admit(self, most: int = 64, holder: str = "ann", **envelope: Any) -> Result:
        worker = {"holder": holder, "holder_session": "s"}
        return self.driver.do("tasks.admit-many", **self.where, **worker, max_tasks=most, **envelope)

    def complete(self, tasks: list[Any], result: Any = None) -> Result:
        items = [{"messageId": one["messageId"], "token": one["token"], "result": {"payload": result}} for one in tasks]
        return self.driver.do("messages.complete-many", messages=items)

    def allow_records(self, more: int) -> None:
        records = self.driver.first.store.usage[self.driver.space].records + more
        self.driver.do("spaces.change", space_id=self.driver.space, settings={"maxRecords": records})

    def set_plan(self, **plan: int) -> None:
        assert self.driver.do("organizations.change", organization_id="org_default", plan=plan).status == 200

    def metered(self) -> int:
        return metering.used_in_space(self.driver.first.view("", b""), self.driver.space)


@pytest.fixture
def jobs() -> Jobs:
    return Jobs()


def keys(admitted: Result) -> list[str]:
    return [task["taskKey"] for task in admitted["tasks"]]


def test_bulk_operations_need_feature_level_2() -> None:
    jobs = Jobs(feature_level=1)
    results = [jobs.submit([1]), jobs.admit(), jobs.complete([{"messageId": "msg_1", "token": "t"}])]
    results.append(jobs.driver.do("groups.submit-many", group_id="grp_1", tasks=[{"taskKey": "t"}]))
    for result in results:
        assert result.code == "NOT_FOUND"
        assert "requires a higher feature level" in result.body["error"]["message"]


def test_an_operation_stops_at_its_change_limit(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "CHANGES_MAX", 300)
    pools = [{"name": f"pool{number}"} for number in range(4)]
    for pool in pools:
        jobs.driver.do("permits.create", **pool, units=100)
    assert len(jobs.submit([None] * 64, requirements={"pools": pools})["tasks"]) == 64
    first = jobs.admit()
    assert (len(first["tasks"]) < 64, first["more"]) == (True, True)
    tasks = first["tasks"] + jobs.admit()["tasks"]
    done = len(jobs.complete(tasks)["messages"])
    assert 0 < done < len(tasks) == 64
    assert len(jobs.driver.ask("tasks.list", state="RUNNING")["tasks"]) == 64 - done


def test_the_operations_of_a_large_entry_handle_one_item_each(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "ENTRY_CHANGES_MAX", 25)
    batches = [[{"taskKey": f"{batch}-{number}"} for number in range(10)] for batch in range(5)]
    results = jobs.driver.apply([jobs.driver.operation("tasks.submit-many", **jobs.where, tasks=b) for b in batches])
    assert [len(result["tasks"]) for result in results] == [10, 10, 5, 1, 1]


def test_large_inputs_end_an_admission_early(jobs: Jobs) -> None:
    jobs.submit(["x" * 60_000] * 7)
    first, second = jobs.admit(), jobs.admit()
    assert (len(first["tasks"]), first["more"]) == (5, True)
    assert (keys(second), "more" in second.body) == (["t5", "t6"], False)


def test_a_space_that_becomes_full_accepts_a_prefix_and_can_still_be_drained(jobs: Jobs) -> None:
    jobs.allow_records(4)
    assert [task["created"] for task in jobs.submit([None] * 10)["tasks"]] == [True] * 4
    assert [task["created"] for task in jobs.submit([None] * 10)["tasks"]] == [False] * 4
    assert jobs.driver.do("tasks.submit-many", **jobs.where, tasks=[{"taskKey": "new"}]).code == "RESOURCE_EXHAUSTED"
    assert [one["state"] for one in jobs.complete(jobs.admit()["tasks"])["messages"]] == ["SUCCEEDED"] * 4


def test_admission_stops_when_its_grants_fill_the_space(jobs: Jobs) -> None:
    jobs.driver.do("permits.create", name="browsers", units=10)
    jobs.submit([None] * 10, requirements={"pools": [{"name": "browsers"}]})
    jobs.allow_records(3)
    assert keys(jobs.admit()) == ["t0", "t1", "t2"]
    assert jobs.admit().code == "RESOURCE_EXHAUSTED"


def test_a_worker_counts_once_against_the_agent_limit(jobs: Jobs) -> None:
    jobs.set_plan(agentsAtOnce=1)
    jobs.submit([None] * 5)
    held = jobs.admit(3)["tasks"]
    assert (len(held), jobs.admit(holder="bob").code) == (3, "CONCURRENCY_LIMITED")
    jobs.complete(held)
    assert keys(jobs.admit(holder="bob")) == ["t3", "t4"]


def test_each_item_that_changes_something_counts_against_the_plan(jobs: Jobs) -> None:
    before = jobs.metered()
    jobs.submit([None] * 3)
    jobs.submit([None] * 5)
    tasks = jobs.admit()["tasks"]
    jobs.complete([*tasks, *tasks, {"messageId": "msg_1", "token": "t"}])
    assert jobs.metered() - before == 15
    jobs.set_plan(operationsPerMonth=jobs.metered())
    assert jobs.submit([None] * 6).code == "OPERATIONS_EXHAUSTED"


def test_a_retry_replays_large_inputs_that_were_not_stored(jobs: Jobs) -> None:
    large = {"payload": None, "text": '"payload":null' * 3_000}
    jobs.submit([large, None, "x" * 900, [large], 5], label='"payload":null')
    first = jobs.admit(4, idempotency=KEY)
    assert len(jobs.driver.first.store.rows(RESPONSES)[jobs.driver.space, "k"].body) < 3_000
    assert jobs.admit(4, idempotency=KEY).body == first.body

    jobs.complete(first["tasks"][:2])
    assert jobs.admit(4, idempotency=KEY).body == {"tasks": first["tasks"][1:], "more": True}


def test_a_retry_gets_nothing_once_all_its_large_tasks_have_ended(jobs: Jobs) -> None:
    jobs.submit(["x" * 5_000] * 3)
    failed, completed = jobs.admit(2, idempotency=KEY)["tasks"]
    jobs.complete([completed])
    jobs.driver.do("messages.nack", message_id=failed["messageId"], token=failed["token"], retry=False)
    assert jobs.admit(2, idempotency=KEY).status == 204


def test_a_withdrawal_rolls_back_deliveries_with_large_inputs(jobs: Jobs) -> None:
    jobs.submit(["x" * 5_000] * 3)
    ids = [task["messageId"] for task in jobs.admit(idempotency=KEY)["tasks"]]
    assert jobs.driver.do("messages.withdraw", idempotency_key="k")["messageIds"] == ids
    assert [task["attempt"] for task in jobs.admit()["tasks"]] == [1, 1, 1]


def test_large_results_end_a_page_of_a_watch_early(jobs: Jobs) -> None:
    page = jobs.driver.ask("events.watch")
    ids = [task["taskId"] for task in jobs.submit([None] * 7)["tasks"]]
    jobs.complete(jobs.admit()["tasks"], "x" * 60_000)
    pages = []
    for _ in range(2):
        page = jobs.driver.ask("events.watch", cursor=page["nextCursor"], types="task.succeeded", include_tasks=True)
        pages.append(([event["task"]["id"] for event in page["events"]], page.body.get("more")))
    assert pages == [(ids[:5], True), (ids[5:], None)]


def test_a_watch_omits_a_task_that_was_purged(jobs: Jobs) -> None:
    driver = jobs.driver
    driver.do("spaces.change", space_id=driver.space, settings={"resultDays": 1})
    cursor = driver.ask("events.watch")["nextCursor"]
    jobs.submit([None])
    jobs.complete(jobs.admit()["tasks"])
    driver.advance(2 * 86_400_000)
    driver.settle_due()
    (event,) = driver.ask("events.watch", cursor=cursor, types="task.succeeded", include_tasks=True)["events"]
    assert "task" not in event
