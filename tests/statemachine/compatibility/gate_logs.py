"""A log for each gate whose removal no other log detects. `tests/statemachine/gates.py` finds those gates.

A scenario runs at a level below its gate's, and asserts the old behaviour. After you add one, record the digests with
`python -m tests.statemachine.record LEVEL gates`.
"""

from __future__ import annotations

from itertools import count
from typing import Any

from runstate_statemachine.idempotency.state import RESPONSES
from runstate_statemachine.machine import BUSY_WORK
from runstate_statemachine.primitives.budgets.spending import BY_TAG, IDLE_VALUES
from runstate_statemachine.primitives.budgets.task_costs import COSTS
from runstate_statemachine.primitives.groups.notifications import NOTIFICATIONS
from runstate_statemachine.primitives.job_waits.state import ENDED
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.streams.state import BYTES_MAX, STREAMS
from runstate_statemachine.primitives.tasks.hooks import HOOKS
from runstate_statemachine.primitives.tasks.waking import PROGRESS
from runstate_statemachine.runs.tombstones import TOMBSTONES
from runstate_statemachine.schema.types import time_text
from tests.statemachine.compatibility.logs import Log, LogDriver
from tests.statemachine.primitives.tasks.test_hooks import Bookings
from tests.statemachine.support.driver import Result
from tests.statemachine.support.family import Family

DAY_MS = 86_400_000
WORKER = {"holder": "ann", "holder_session": "s"}


class Scene:
    """A run and a queue."""

    def __init__(self, level: int) -> None:
        self.driver = LogDriver(level)
        self.run = self.do("scopes.create")["id"]
        self.queue = self.do("mailboxes.create", name="jobs")["id"]
        self.where = {"scope_id": self.run, "mailbox_id": self.queue}

    def do(self, name: str, /, **arguments: Any) -> Result:
        result = self.driver.do(name, **arguments)
        assert result.status < 300, result
        return result

    def wait(self, ms: int) -> None:
        self.driver.advance(ms)
        self.driver.settle_due()

    def take(self) -> dict[str, str]:
        taken = self.do("tasks.admit", **self.where, **WORKER, include_descendants=True)
        return {"message_id": taken["messageId"], "token": taken["token"]}

    def fail(self) -> None:
        self.do("messages.nack", **self.take(), retry=False, error="broken")

    def group(self, **options: Any) -> Result:
        terms = {"mailbox_id": self.queue, "condition": "ALL_TERMINAL", "parent_scope_id": self.run}
        return self.do("groups.create", **terms, **options)

    def after_bulk_work(self, name: str, /, **arguments: Any) -> Result:
        """Apply an operation in an entry that has already changed more than 2,048 records."""
        idle = {"scope_id": self.run, "mailbox_id": self.do("mailboxes.create", name="idle")["id"]}
        batches = [[{"taskKey": f"idle {batch} {number}"} for number in range(256)] for batch in range(9)]
        bulk = [self.driver.operation("tasks.submit-many", **idle, tasks=tasks) for tasks in batches]
        return self.driver.apply([*bulk, self.driver.operation(name, **arguments)])[-1]

    def in_busy_entry(self, name: str, /, **arguments: Any) -> Result:
        """Apply an operation in an entry that defers long searches. From level 4, bulk work stops before that."""
        creations = [self.driver.operation("scopes.create") for _ in range(BUSY_WORK)]
        return self.driver.apply([*creations, self.driver.operation(name, **arguments)])[-1]


def stored_response_keeps_a_large_payload(scene: Scene) -> None:
    scene.do("messages.send", **scene.where, payload="x" * 2_000)
    for replayed in (False, True):
        received = scene.do("messages.receive", **scene.where, **WORKER, idempotency=("receive", bytes(16)))
        assert received.replayed == replayed
    assert ["x" * 2_000 in one.body.decode() for one in scene.driver.first.store.rows(RESPONSES).all()] == [True]


def retry_ignores_the_generations_of_purged_keys(scene: Scene) -> None:
    task = scene.do("tasks.submit", **scene.where, task_key="a", input=1)["taskId"]
    scene.fail()
    for _ in range(5):
        claim = scene.do("claims.acquire", scope_id=scene.run, key="k", **WORKER)
        scene.do("claims.release", key="k", token=claim["token"])
    scene.wait(2 * DAY_MS)
    scene.do("tasks.retry", task_id=task)
    retried = scene.take()["message_id"]
    assert scene.driver.first.store.rows(MESSAGES)[retried].lease.generation == 2


def busy_entry_defers_no_search(scene: Scene) -> None:
    for number in range(20):
        scene.do("tasks.submit", **scene.where, task_key=str(number), input=number)
        scene.fail()
    assert scene.after_bulk_work("tasks.retry-many", scope_id=scene.run, limit=100).status == 200


def busy_entry_notifies_groups_at_once(scene: Scene) -> None:
    task = scene.do("tasks.submit", **scene.where, task_key="a", input=1)["taskId"]
    scene.do("groups.join", group_id=scene.group()["groupId"], task_id=task)
    assert scene.after_bulk_work("messages.complete", **scene.take()).status < 300
    assert len(scene.driver.first.store.rows(NOTIFICATIONS)) == 0


def tag_value_becomes_idle_during_its_period(scene: Scene) -> None:
    budget = scene.do("budgets.create", name="usd", currency="USD", scale=2, limit_minor="100")["id"]
    run = scene.do("scopes.create", tags={"customer": "acme"})["id"]
    scene.wait(10 * DAY_MS)
    scene.do("budgets.charge", budget_id=budget, scope_id=run, holder="ann", amount="0.40", work_key="call")
    scene.wait(25 * DAY_MS)
    scene.do("budgets.change", budget_id=budget, reset_every="MONTH")
    scene.wait(10 * DAY_MS)
    values = [one.model for one in scene.driver.first.store.rows(BY_TAG).all()]
    assert (IDLE_VALUES in values, "acme" in values) == (True, False)


def member_of_a_named_group_gets_an_older_result(scene: Scene) -> None:
    older = scene.do("tasks.submit", **scene.where, task_key="a", input=1)["taskId"]
    scene.do("messages.complete", **scene.take())
    scene.wait(1_000)
    member = scene.do("groups.submit", group_id=scene.group(name="notes")["groupId"], task_key="a", input=1)["taskId"]
    scene.fail()
    assert scene.do("tasks.retry", task_id=member)["taskId"] == older


def retry_of_a_member_that_lost_its_key_is_an_internal_error(scene: Scene) -> None:
    in_group = {"scope_id": scene.group()["scopeId"], "mailbox_id": scene.queue, "task_key": "a", "ttl_ms": 1_000}
    first = scene.do("tasks.submit", **in_group, input=1)["taskId"]
    scene.fail()
    scene.wait(2_000)
    assert scene.do("tasks.submit", **in_group, input=1)["taskId"] != first
    with scene.driver.expecting_defects():  # two tasks would have the key
        assert scene.driver.do("tasks.retry", task_id=first).code == "INTERNAL"


def retry_leaves_a_history_behind(scene: Scene) -> None:
    member = scene.do("groups.submit", group_id=scene.group()["groupId"], task_key="a", input=1)["taskId"]
    scene.fail()
    job = scene.do("tasks.submit", **scene.where, task_key="a", input=1)["taskId"]
    scene.fail()
    scene.do("tasks.send", task_id=job, topic="approval", data=True)
    successor = scene.do("tasks.retry", task_id=member)["taskId"]
    assert scene.driver.ask("tasks.steps", task_id=successor)["messages"] == []


def expired_task_of_another_queue_blocks_a_retry(scene: Scene) -> None:
    task = scene.do("tasks.submit", **scene.where, task_key="a", input=1, ttl_ms=0)["taskId"]
    scene.fail()
    other = {"scope_id": scene.run, "mailbox_id": scene.do("mailboxes.create", name="other")["id"]}
    scene.do("tasks.cancel", task_id=scene.do("tasks.submit", **other, task_key="a", ttl_ms=0)["taskId"])
    assert scene.driver.do("tasks.retry", task_id=task).code == "CONFLICT"


def cancellation_stops_at_members_that_succeed(scene: Scene) -> None:
    family = Family(scene.driver)
    lead = family.start("lead")
    _, (early, late) = family.gather(lead, "ab", cancel_with_owner=True)
    leaves = [family.gather(member, "c", cancel_with_owner=True)[1][0] for member in (early, late)]
    for task in (lead, *leaves):
        family.pause(task)
    family.complete(early)
    family.cancel(lead)
    family.settle()
    family.complete(late)
    assert [family.state(leaf) for leaf in leaves] == ["PAUSED", "PAUSED"]


def cancelled_member_refuses_a_message(scene: Scene) -> None:
    family = Family(scene.driver)
    lead = family.start("lead", input=1)
    _, (member,) = family.gather(lead, "a", cancel_with_owner=True)
    family.pause(member)
    family.pause(lead)
    family.cancel(lead)
    family.settle()
    assert scene.driver.do("tasks.send", task_id=member, topic="approval", data=True).code == "CONFLICT"


def lead_sleeps_despite_a_kept_result_and_expires_with_its_member(scene: Scene) -> None:
    """These rules have no gate, but none of the logs that were recorded at the release reaches them."""
    family = Family(scene.driver)
    lead = family.start("lead", deadline=time_text(scene.driver.wall_ms + DAY_MS))
    _, (done, member) = family.gather(lead, "ab", cancel_with_owner=True)
    family.complete(done)
    family.pause(member)
    family.pause(lead, {"taskId": done, "keepOnly": True})
    assert family.state(lead) == "PAUSED"
    family.settle(DAY_MS)
    assert family.state(member) == "CANCELLED"


def any_worker_receives_a_message_that_looks_stored(scene: Scene) -> None:
    family = Family(scene.driver)
    task = family.start("chat")
    family.ask_for(task, "chat")
    scene.do("tasks.send", task_id=task, topic="chat", data={"$runstate.message": {"sha256": "ab" * 32, "bytes": 1}})
    receipt = {"number": 2, "kind": "outcome", "body": "", "ends": 1, "receives": 1}
    scene.do("messages.append-steps", format=3, records=[receipt], **family.deliveries[task])


def retry_notes_no_progress_for_a_paused_lead(scene: Scene) -> None:
    """The child fails in the same entry, so the sweep has yet to wake its lead."""
    family = Family(scene.driver)
    lead = family.start("lead")
    child = family.start("child", input=1)
    family.pause(lead, {"taskId": child})
    failure = scene.driver.operation("messages.nack", retry=False, **family.deliveries[child])
    scene.driver.apply([failure, scene.driver.operation("tasks.retry", task_id=child)])
    assert scene.driver.first.store.rows(PROGRESS)[family.deliveries[child]["message_id"]].reached == ENDED


def expired_run_leaves_no_tombstone_for_its_older_events(scene: Scene) -> None:
    scene.do("spaces.change", space_id=scene.driver.space, settings={"eventDays": 30})
    child = scene.do("scopes.create", parent_id=scene.run)["id"]
    scene.do("scopes.cancel", scope_id=child)
    scene.wait(8 * DAY_MS)
    assert scene.driver.ask("scopes.get", scope_id=child).code == "NOT_FOUND"
    assert child not in scene.driver.first.store.rows(TOMBSTONES)


def fail_children(family: Family, children: int) -> str:
    """Return a lead whose children have failed."""
    lead = family.start("lead")
    for number in range(children):
        family.fail(family.start(str(number), input=1, parent_id=lead))
    return lead


def bulk_retry_does_not_look_at_parents(scene: Scene) -> None:
    family = Family(scene.driver)
    family.complete(fail_children(family, 10))
    retried = scene.in_busy_entry("tasks.retry-many", scope_id=family.run, limit=100)
    assert retried.status == 200
    assert "orphans" not in retried.body


def repeated_submission_does_not_look_at_its_parent(scene: Scene) -> None:
    """Those lookups would make the entry busy, which would then defer the retry."""
    family = Family(scene.driver)
    lead = fail_children(family, 20)
    tasks = [{"taskKey": f"again {number}", "parentId": lead} for number in range(256)]
    scene.do("tasks.submit-many", **scene.where, tasks=tasks)
    repeats = [scene.driver.operation("tasks.submit-many", **scene.where, tasks=tasks) for _ in range(13)]
    retry = scene.driver.operation("tasks.retry-many", scope_id=family.run, limit=100)
    assert scene.driver.apply([*repeats, retry])[-1].status == 200


def answer_does_not_look_for_a_discarded_step(scene: Scene) -> None:
    family = Family(scene.driver)
    task = family.start("lead")
    for key in "abcdef":
        _, (task,) = family.gather(task, key, cancel_with_owner=True)
    family.ask_for(task, "approval")
    assert scene.in_busy_entry("tasks.send", task_id=task, topic="approval", step=1, data=True).status < 300


def full_stream_passes_on_no_question(scene: Scene) -> None:
    family = Family(scene.driver)
    lead = family.start("lead")
    delivery = family.deliveries[family.start("member", parent_id=lead)]
    for number in count(1):
        stream = {"first": number, "pieces": [{"key": "a", "text": "x" * 30_000}]}
        write = {"messageId": delivery["message_id"], "token": delivery["token"], "stream": stream}
        if scene.do("streams.append", writes=[write])["outcomes"] == ["full"]:
            break
    wait = {"number": 1, "kind": "wait", "name": "qst_1", "question": "May I?", "body": ""}
    stream = {"first": number + 1, "pieces": []}
    scene.do("messages.append-steps", format=1, records=[wait], stream=stream, **delivery)
    streams = scene.driver.first.store.rows(STREAMS).all()
    assert "question" not in [part.kind for each in streams for part in each.tail.parts]


def failed_undo_keeps_no_run_and_outlasts_a_cancellation(scene: Scene) -> None:
    trips = Bookings(scene.driver, "UNDO")
    task = trips.reserve()
    trips.fail(task)
    job = trips.take_hook()
    trips.fail(job)
    cancelled = scene.do("tasks.cancel", task_id=job, idempotency=("cancel", bytes(16)))  # which stores the label
    assert (cancelled["label"], trips.rows(HOOKS)) == (f"hook of {task}", 1)
    trips.stop()
    assert trips.purge(trips.run)["purged"] == 1


def members_outlive_an_owner_that_is_undone(scene: Scene) -> None:
    trips = Bookings(scene.driver, "UNDO")
    lead = trips.reserve()
    _, (member,) = trips.gather(lead, "a")
    trips.pause(member)
    trips.fail(lead)
    assert trips.state(member) == "PAUSED"


def task_succeeds_despite_an_unread_offer(scene: Scene) -> None:
    family = Family(scene.driver)
    task = family.start("chat")
    scene.do("tasks.send", task_id=task, topic="chat", data="Hi", offer=True)
    family.complete(task)
    assert family.state(task) == "SUCCEEDED"


def completion_ends_a_run_that_serves_another_request(scene: Scene) -> None:
    scene.do("tasks.submit", **scene.where, task_key="a")
    delivery = scene.take()
    request = scene.do("scopes.create", parent_id=scene.run, key="request")["id"]
    scene.do("tasks.submit", scope_id=request, mailbox_id=scene.queue, task_key="b")
    scene.do("messages.complete", finish_scope_id=scene.run, **delivery)
    assert scene.driver.ask("scopes.get", scope_id=scene.run)["storedState"] == "COMPLETED"


def task_has_no_cost_from_a_call_or_an_import(scene: Scene) -> None:
    task = scene.do("tasks.submit", **scene.where, task_key="a")["taskId"]
    scene.do("budgets.create", name="usd", currency="USD", scale=2, limit_minor="100")
    call = {"task_id": task, "model": "gpt-4o", "requirements": {"budgets": [{"name": "usd", "reserve": "0.16"}]}}
    hold = scene.do("holds.acquire", scope_id=scene.run, **call, **WORKER)
    scene.do("holds.settle", hold_id=hold["holdId"], token=hold["token"], budgets=[{"name": "usd", "amount": "0.01"}])
    origin = {"at": "2025-12-31T00:00:00Z", "attempt": 1, "generation": 1, "delivery": 1, "holder": "ann"}
    record = {"number": 1, "kind": "model", "body": "", "cost": "0.0004", **origin}
    scene.do("tasks.restore-steps", task_id=task, history_id="tsk_old", last_record=1, records=[record])
    assert len(scene.driver.first.store.rows(COSTS)) == 0


def reasoning_can_fill_a_stream(scene: Scene) -> None:
    family = Family(scene.driver)
    delivery = family.deliveries[family.start("lead")]
    outcomes = []
    for number in range(1, BYTES_MAX // 30_000 + 2):
        stream = {"first": number, "pieces": [{"key": "a", "kind": "reasoning", "text": "x" * 30_000}]}
        write = {"messageId": delivery["message_id"], "token": delivery["token"], "stream": stream}
        outcomes += scene.do("streams.append", writes=[write])["outcomes"]
    assert outcomes[-1] == "full"


def bulk_retry_counts_orphans(scene: Scene) -> None:
    family = Family(scene.driver)
    family.complete(fail_children(family, 1))
    assert scene.do("tasks.retry-many", scope_id=family.run, limit=100)["orphans"] == 1


def cron_step_can_exceed_its_field(scene: Scene) -> None:
    scene.do(
        "timers.declare", scope_id=scene.run, name="n", cron="*/90 * * * *", first_ms=scene.driver.wall_ms + 60_000
    )


SCENARIOS = {
    1: [stored_response_keeps_a_large_payload],
    2: [retry_ignores_the_generations_of_purged_keys],
    3: [
        busy_entry_defers_no_search,
        busy_entry_notifies_groups_at_once,
        tag_value_becomes_idle_during_its_period,
        member_of_a_named_group_gets_an_older_result,
        retry_of_a_member_that_lost_its_key_is_an_internal_error,
    ],
    4: [retry_leaves_a_history_behind, expired_task_of_another_queue_blocks_a_retry],
    6: [
        cancellation_stops_at_members_that_succeed,
        cancelled_member_refuses_a_message,
        lead_sleeps_despite_a_kept_result_and_expires_with_its_member,
        any_worker_receives_a_message_that_looks_stored,
        retry_notes_no_progress_for_a_paused_lead,
        expired_run_leaves_no_tombstone_for_its_older_events,
    ],
    7: [
        bulk_retry_does_not_look_at_parents,
        repeated_submission_does_not_look_at_its_parent,
        answer_does_not_look_for_a_discarded_step,
        full_stream_passes_on_no_question,
    ],
    8: [
        failed_undo_keeps_no_run_and_outlasts_a_cancellation,
        members_outlive_an_owner_that_is_undone,
        task_succeeds_despite_an_unread_offer,
        completion_ends_a_run_that_serves_another_request,
        task_has_no_cost_from_a_call_or_an_import,
        reasoning_can_fill_a_stream,
        bulk_retry_counts_orphans,
        cron_step_can_exceed_its_field,
    ],
}


def gate_logs(level: int) -> dict[str, Log]:
    """Return the logs by name."""
    logs = {}
    for scenario in SCENARIOS[level]:
        scene = Scene(level)
        scenario(scene)
        logs[scenario.__name__] = scene.driver.written()
    return logs
