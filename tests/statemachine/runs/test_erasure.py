"""An erasure leaves no text of its runs in any record, and changes nothing else."""

import pytest

from runstate_statemachine.core.events import TRIM
from runstate_statemachine.runs import erasure, purging
from runstate_statemachine.runs.purging import ERASURE_WAIT_MS, RESCAN_MS
from tests.statemachine.primitives.streams.test_streams import Writers
from tests.statemachine.support.family import DAY_MS, WORKER

SECRET = "4111-1111-1111-1111"
OTHER = "5500-0000-0000-0004"


class Customers(Writers):
    """Every request has an idempotency key, so that its response is stored."""

    def __init__(self, **options):
        super().__init__(**{"reload_every": 25, "checked": False, **options})
        self.pool = self.do("permits.create", name="gpu", units=1)["id"]
        self.quota = self.do("allowances.create", name="rate", units_limit=99, window_seconds=60)["id"]
        money = {"currency": "USD", "scale": 2, "limit_minor": "1000"}
        self.budget = self.do("budgets.create", name="usd", by_tag="customer", **money)["id"]

    def do(self, name, /, **arguments):
        return super().do(name, **{"idempotency": (f"request-{len(self.driver.log)}", b"same"), **arguments})

    def customer(self, name, text, **fields):
        """Return a run whose creation has left text in an event and a response."""
        return self.do("scopes.create", **{"parent_id": self.run, **fields}, name=text, tags={"customer": name})["id"]

    def fill(self, parent, text):
        """Use every primitive in a child run, with the text in each field that a client fills."""
        run = self.do("scopes.create", parent_id=parent, name=text, key=text)["id"]
        here = {"scope_id": run}
        worker = {**here, "holder": text, "holder_session": text}
        queue = {**here, "mailbox_id": self.queue}
        task = self.start(text, **here, input=text, label=text, partition=text, subscriber_id=text)
        self.write(task, {"key": text, "kind": "text", "name": text, "text": text})
        self.do("events.emit", **here, type=f"a{text}", payload={text: text}, **self.deliveries[task])
        self.ask_for(task, text, question=text, body=text)
        self.do("tasks.send", task_id=task, topic=text, data=text, key=text, by=text)
        self.do("tasks.send", task_id=task, topic=f"{text} too", data=text)
        self.do("messages.nack", retry=False, error=text, traceback=text, **self.deliveries[task])
        task = self.retry(task)
        self.pause(task)
        self.do("tasks.wake", task_id=task)
        self.do("tasks.cancel", task_id=task, reason=text)
        group = self.do(
            "groups.create", mailbox_id=self.queue, parent_scope_id=run, condition="ALL_TERMINAL", name=text
        )
        self.do("groups.submit", group_id=group["groupId"], task_key=text, input=text)
        [member] = self.do("tasks.admit-many", scope_id=self.run, mailbox_id=self.queue, max_tasks=1, **WORKER)["tasks"]
        self.do("messages.complete", message_id=member["messageId"], token=member["token"], result={"payload": text})
        self.do("groups.seal", group_id=group["groupId"])
        message = {"message_id": self.do("messages.send", **queue, payload=text, work_key=text)["messageId"]}
        for operation in ("messages.requeue", "messages.discard"):
            token = self.do("messages.receive", **queue | worker)["token"]
            self.do("messages.nack", **message, token=token, retry=False, error=text)
            self.do(operation, **message)
        token = self.do("once.acquire", **worker, key=text)["token"]
        self.do("once.fail", **here, key=text, token=token, error=text, max_attempts=1)
        self.do("once.forget", **here, key=text)
        token = self.do("claims.acquire", **worker, key=text)["token"]
        self.do("claims.release", key=text, token=token, observation={text: text})
        self.do("claims.acquire", **worker, key=text)
        self.do("claims.revoke", **here, key=text, reason=text)
        self.do("permits.acquire", **worker, permit_id=self.pool, lease_seconds=5)
        self.do("permits.wait", **here, permit_id=self.pool, holder=f"{text} too", units=1)
        self.do("allowances.consume", **here, allowance_id=self.quota, holder=text)
        barrier = self.do("barriers.declare", **here, name=text, target=2)["id"]
        self.do("barriers.arrive", barrier_id=barrier, arrival_key=text)
        self.do("timers.declare", **here, name=text, after_seconds=3600)
        limit = self.do("work-limits.create", **here, name=text, max_outstanding=5)["id"]
        self.do("work-limits.change", work_limit_id=limit, max_outstanding=6)
        self.do("budgets.charge", **here, budget_id=self.budget, holder="ann", work_key=run, amount="0.0139")
        self.settle(6_000)  # the grant expires, which raises an alert
        self.do("scopes.cancel", **here)
        self.settle()
        return run

    def purge(self, **fields):
        return self.wait_for(self.do("purges.create", **fields)["id"])

    def wait_for(self, purge_id):
        for _ in range(1_000):
            if (purge := self.driver.ask("purges.get", purge_id=purge_id))["state"] == "DONE":
                return purge
            self.driver.apply(advance_ms=1)
        raise AssertionError(purge)

    def erase(self, run):
        self.do("scopes.cancel", scope_id=run)
        return self.purge(scope_id=run, erase=True)

    def found(self, text):
        """Return how often each table has the text. All reads, exports and backups derive from these records."""
        dump = self.driver.first.store.dump()
        counts = {name: b"".join([*rows, *rows.values()]).count(text.encode()) for name, rows in dump.items()}
        return {name: count for name, count in counts.items() if count}

    def events(self, **filters):
        return self.driver.ask("events.list", scope_id=self.run, limit=1000, **filters)["events"]

    def money(self):
        budget = self.driver.ask("budgets.get", budget_id=self.budget, key="acme")
        charges = [event["payload"]["charged"] for event in self.events(types="budget.settled")]
        return budget["spent"], charges


@pytest.fixture
def service():
    return Customers()


@pytest.mark.parametrize("by_tag", [False, True])
def test_no_record_keeps_the_text_and_all_else_stays(service, monkeypatch, by_tag):
    """The second replica restarts from snapshots between the small steps, and must reach the same state."""
    monkeypatch.setattr(erasure, "STEP_RECORDS", 3)
    service.fill(service.customer("globex", OTHER), OTHER)
    acme = service.customer("acme", SECRET)
    service.fill(acme, SECRET)
    service.do("scopes.cancel", scope_id=acme)
    service.settle()
    others = service.found(OTHER)
    cursors = [event["eventId"] for event in service.events()]
    assert SECRET in str(service.driver.ask("ops.attention").body)

    purge = service.purge(erase=True, **{"tags": {"customer": "acme"}} if by_tag else {"scope_id": acme})
    assert (purge["purged"], purge["skipped"]) == (1, 0)
    assert (service.found(SECRET), service.found(OTHER)) == ({}, others)
    assert [event["eventId"] for event in service.events(cursor=cursors[0])][:-1] == cursors[1:]
    assert service.money() == ("0.0139", ["0.0139"] * 2)
    assert "erased" not in str(service.driver.ask("ops.attention").body)
    assert not service.driver.ask("ops.history").code
    [emitted] = service.events(types="erased")
    assert emitted["payload"] == {"data": {}, "label": "[erased]"}
    service.do("budgets.charge", scope_id=acme, budget_id=service.budget, holder="ann", work_key="late", amount="1")
    assert service.money()[0] == "1.0139"


@pytest.mark.parametrize("selection", ["itself", "parent", "key", "tag"])
def test_plain_purge_keeps_the_text_until_a_later_erasure(service, selection):
    acme = service.customer("acme", "customer")
    turn = service.fill(acme, SECRET)
    service.purge(scope_id=turn)
    assert service.found(SECRET).keys() == {"audit", "events", "idempotency"}
    if selection == "parent":
        service.erase(acme)
    elif selection == "key":
        service.erase(service.do("scopes.create", parent_id=acme, key=SECRET)["id"])
    else:
        service.purge(erase=True, **{"scope_id": turn} if selection == "itself" else {"tags": {"customer": "acme"}})
    assert service.found(SECRET) == {}


@pytest.mark.parametrize(("days", "tables"), [(8, {"audit", "events"}), (60, {"audit"})])
def test_erasure_finds_the_text_of_a_child_whose_retention_has_ended(service, days, tables):
    service.driver.do("spaces.change", space_id=service.driver.space, settings={"eventDays": 30})
    acme = service.customer("acme", "customer")
    service.fill(acme, SECRET)
    service.settle(days * DAY_MS)
    assert service.found(SECRET).keys() == tables
    service.erase(acme)
    assert service.found(SECRET) == {}


def test_top_level_run_is_erased_with_its_descendants_and_a_repeat_succeeds(service):
    acme = service.customer("acme", SECRET, parent_id=None)
    service.do("scopes.create", parent_id=acme, key=SECRET)
    service.erase(acme)
    assert service.found(SECRET) == {}
    assert service.purge(scope_id=acme, erase=True)["purged"] == 0


def test_responses_are_erased_although_new_events_displace_those_of_the_purge(service, monkeypatch):
    monkeypatch.setattr(purging, "STEP_RECORDS", 2)
    service.driver.do("spaces.change", space_id=service.driver.space, settings={"eventsKept": 100})
    acme = service.customer("acme", SECRET)
    for _ in range(3):
        service.do("scopes.create", parent_id=acme, name=SECRET)
    service.do("scopes.cancel", scope_id=acme)
    purge = service.do("purges.create", scope_id=acme, erase=True)["id"]
    flood = [service.driver.operation("events.emit", scope_id=service.run, type="tick")] * (TRIM + 100)
    for _ in range(8):
        service.driver.apply(flood, advance_ms=1)
    service.wait_for(purge)
    assert service.found(SECRET) == {}


def test_retry_of_an_erased_request_is_not_applied_again(service):
    request = {"parent_id": service.run, "name": SECRET, "idempotency": ("create", b"same")}
    service.erase(service.do("scopes.create", **request)["id"])
    assert service.driver.do("scopes.create", **request).code == "IDEMPOTENCY_CONFLICT"


@pytest.mark.parametrize("releases", [True, False])
def test_erasure_waits_for_a_worker_that_is_still_running(service, releases):
    acme = service.customer("acme", "customer")
    task = service.start(SECRET, scope_id=acme)
    service.do("scopes.cancel", scope_id=acme)
    purge = service.do("purges.create", scope_id=acme, erase=True)["id"]
    service.settle(10_000)
    if releases:
        service.complete(task)
    service.settle(RESCAN_MS if releases else ERASURE_WAIT_MS)
    assert (service.wait_for(purge)["skipped"], bool(service.found(SECRET))) == (int(not releases), not releases)


def test_tags_select_only_the_ended_runs_that_have_all_of_them(service):
    day = service.do("scopes.create", parent_id=service.run, tags={"region": "eu"})["id"]
    service.customer("acme", SECRET, parent_id=day)  # it ends only with its parent
    service.customer("globex", OTHER, parent_id=day)
    service.do("scopes.cancel", scope_id=service.customer("acme", OTHER))
    service.do("scopes.create", name=OTHER, tags={"region": "eu", "customer": "acme"})
    service.do("scopes.complete", scope_id=day)
    others = service.found(OTHER)
    assert service.purge(tags={"region": "eu", "customer": "acme"}, erase=True)["purged"] == 1
    assert (service.found(SECRET), service.found(OTHER)) == ({}, others)


def test_tags_erase_no_purged_run_that_has_only_some_of_them(service):
    for region, customer, text in [("eu", "acme", SECRET), ("eu", "globex", OTHER), ("us", "acme", OTHER)]:
        run = service.do("scopes.create", parent_id=service.run, tags={"region": region, "customer": customer})["id"]
        service.fill(run, text)
        service.do("scopes.cancel", scope_id=run)
        service.purge(scope_id=run)
    others = service.found(OTHER)
    assert others.keys() == {"audit", "events", "idempotency"}
    service.purge(tags={"region": "eu", "customer": "acme"}, erase=True)
    assert (service.found(SECRET), service.found(OTHER)) == ({}, others)


def test_key_does_not_select_a_purged_run_of_another_parent(service):
    other = service.do("scopes.create", parent_id=service.customer("globex", "customer"), key="chat", name=OTHER)["id"]
    service.do("scopes.cancel", scope_id=other)
    service.purge(scope_id=other)
    before = service.found(OTHER)
    service.erase(service.do("scopes.create", parent_id=service.run, key="chat")["id"])
    assert service.found(OTHER) == before


def test_another_space_cannot_erase_a_purged_run(service):
    acme = service.customer("acme", SECRET)
    service.do("scopes.cancel", scope_id=acme)
    service.purge(scope_id=acme)
    before = service.found(SECRET)
    service.driver.space = service.driver.new_space("other")
    service.driver.actor = service.driver.key("other", "work", "read", "resource_config")
    assert service.driver.do("purges.create", scope_id=acme, erase=True).code == "NOT_FOUND"
    service.purge(tags={"customer": "acme"}, erase=True)
    assert service.found(SECRET) == before


@pytest.mark.parametrize("fields", [{}, {"older_than_seconds": 0}, {"tags": {"a": "b"}, "older_than_seconds": 0}])
def test_erasure_needs_a_run_or_tags(service, fields):
    assert service.driver.do("purges.create", erase=True, **fields).code == "VALIDATION_FAILED"
