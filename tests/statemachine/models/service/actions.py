"""The requests of a service. Each one is sent to the cluster, checked against the reference, and applied to it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tests.statemachine.models.service.reference import RESULT_DAYS, Charge, Group, Reference, Run, Task
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.result import Result

WORKER = {"holder": "worker", "holder_session": "s", "lease_seconds": 3600}


@dataclass(frozen=True)
class Submission:
    run: Run
    queue: str
    key: str
    ttl_ms: int | None
    use_run: bool
    id: str | None


class Service:
    """A root run with a daily budget, two queues whose jobs reserve from it, and a worker."""

    def __init__(self) -> None:
        self.driver = driver = Driver(reload_every=8)
        driver.space = driver.new_space("service", result_days=RESULT_DAYS)
        driver.actor = driver.key("service", "admin", "read", "resource_config", "work")
        self.model = Reference(driver.do("scopes.create")["id"], driver.wall_ms)
        money = {"name": "llm", "currency": "USD", "scale": 2, "limit_minor": "1000000", "reset_every": "DAY"}
        self.budget: str = driver.do("budgets.create", **money)["id"]
        needs = {"budgets": [{"name": "llm", "reserveMinor": "100"}]}
        self.queues = [driver.do("mailboxes.create", name=name, requirements=needs)["id"] for name in "pq"]

    # ------------------------------------------------------------------ runs

    def child(self, parent: Run, key: str | None, tags: dict[str, str]) -> None:
        got = self.driver.do("scopes.create", parent_id=parent.id, key=key, tags=tags)
        if (run := self.model.child(parent, key)) is not None:
            if tags.items() <= run.tags.items():
                assert (got.status, got["id"]) == (200, run.id)
            else:
                assert got.code == "CONFLICT"
        elif parent.refusal or tags | parent.tags != parent.tags | tags:
            assert got.code == (parent.refusal or "VALIDATION_FAILED")
        else:
            has_row = key is not None or not tags.keys() <= parent.tags.keys()
            run = Run(got["id"], parent, key, parent.tags | tags, has_row)
            if (until_ms := self.model.keeps_key_until_ms(parent, key)) > self.model.now_ms:
                run.ended_ms = self.model.now_ms
                run.kept_until_ms = until_ms
            assert got.status == (200 if run.refusal else 201)
            self.model.runs.append(run)

    def end(self, run: Run, operation: str) -> None:
        assert self.driver.do(operation, scope_id=run.id).code == ("NOT_FOUND" if run.gone else "")
        if not run.refusal:
            self.model.end_run(run)

    def purge(self, run: Run) -> None:
        got = self.driver.do("purges.create", scope_id=run.id)
        assert got.code == ("NOT_FOUND" if run.gone else "" if run.refusal else "CONFLICT")
        run.purged |= not got.code and not self.model.in_use(run)

    def purge_results(self, run: Run, age_ms: int) -> None:
        got = self.driver.do("purges.create", scope_id=run.id, results_older_than_seconds=age_ms // 1000)
        assert got.code == ("NOT_FOUND" if run.gone else "")
        if not got.code:
            self.model.purge_results(run, age_ms)

    def charge(self, run: Run, cents: int) -> None:
        given = {"budget_id": self.budget, "scope_id": run.id, "holder": "h", "work_key": str(len(self.driver.log))}
        assert not self.driver.do("budgets.charge", amount=f"0.{cents:02}", **given).code
        self.model.charges.append(Charge(run, cents, self.model.now_ms))

    def wait(self, ms: int) -> None:
        self.driver.apply(advance_ms=ms)
        self.model.advance(ms)

    # ------------------------------------------------------------------ senders

    def submit(self, sent: Submission, bulk: bool) -> None:
        """Submit a task, or repeat a submission whose response was lost."""
        model, run = self.model, sent.run
        got = self._send(sent, bulk)
        answer = got.body["tasks"][0] if bulk and not got.code else got.body
        own = next((t for t in model.tasks if sent.id and t.submission == sent.id and not t.gone), None)
        holder = model.holder(run, sent.key)
        ttl_ms = sent.ttl_ms if holder is not None and holder.queue == sent.queue else None
        found = own or (None if holder is None or model.has_expired(holder, ttl_ms) else holder)
        if run.gone or (run.refusal and (found is None or run.key is None)):
            assert got.code == run.refusal
        elif found is not None and found.queue != sent.queue:
            assert got.code == "CONFLICT"
        elif found is not None:
            same = {} if own is None else {"sameSubmission": True}
            assert answer == {"taskId": found.id, "state": found.state, "created": False, **same}
            model.reuse(found, sent.ttl_ms)
        else:
            assert (answer["created"], answer["state"]) == (True, "PENDING")
            if holder is not None:
                model.shorten(holder, ttl_ms)
            model.add(Task(answer["taskId"], run, sent.queue, sent.key, sent.ttl_ms, sent.use_run, sent.id))

    def _send(self, sent: Submission, bulk: bool) -> Result:
        task: dict[str, Any] = {"taskKey": sent.key, "input": 1, "ttlMs": sent.ttl_ms, "useRun": sent.use_run}
        task["submissionId"] = sent.id
        target = {"scope_id": sent.run.id, "mailbox_id": sent.queue}
        if bulk:
            return self.driver.do("tasks.submit-many", tasks=[task], **target)
        return self.driver.do("tasks.submit", **task, **target)

    def gather(self, run: Run, keys: str, ttl_ms: int | None, use_run: bool) -> None:
        queue = self.queues[0]
        settings = {"mailbox_id": queue, "condition": "ALL_TERMINAL", "expected_members": len(keys), "ttl_ms": ttl_ms}
        made = self.driver.do("groups.create", parent_scope_id=run.id, **settings)
        assert made.code == run.refusal
        if made.code:
            return
        own_run = Run(made["scopeId"], run, tags=run.tags, has_row=False, of_group=True)
        self.model.runs.append(own_run)
        self.model.groups.append(Group(made["groupId"], own_run, ttl_ms))
        tasks = [{"taskKey": key, "input": 1, "useRun": use_run} for key in keys]
        got = self.driver.do("groups.submit-many", group_id=made["groupId"], tasks=tasks)
        for key, one in zip(keys, got["tasks"], strict=True):
            self.model.add(Task(one["taskId"], own_run, queue, key, None, use_run))

    def retry(self, task: Task) -> None:
        model, run = self.model, task.run.request
        got, holder = self.driver.do("tasks.retry", task_id=task.id), model.holder(run, task.key)
        is_taken = holder is not None and holder.queue != task.queue and not model.has_expired(holder)
        if task.gone:
            assert got.code == "NOT_FOUND"
        elif task.successor is not None and not task.successor.gone:
            assert (got["taskId"], got["created"]) == (task.successor.id, False)
        elif not task.awaits_retry or run.refusal or is_taken:
            assert got.code == "CONFLICT"
        elif holder is not None and holder.state not in ("FAILED", "CANCELLED") and not model.has_expired(holder):
            assert (got["taskId"], got["created"]) == (holder.id, False)
            task.successor = holder
            model.reuse(holder)
        else:
            assert got["created"]
            new = Task(got["taskId"], run, task.queue, task.key, task.ttl_ms, task.use_run, fence=task.fence)
            task.successor = model.add(new)
            if holder is not None and not model.has_expired(holder):
                holder.successor = new

    # ------------------------------------------------------------------ the worker

    def admit(self, queue: str) -> Task | None:
        model = self.model
        got = self.driver.do(
            "tasks.admit", scope_id=model.root.id, mailbox_id=queue, include_descendants=True, **WORKER
        )
        task = next((one for one in model.tasks if (one.queue, one.state) == (queue, "PENDING")), None)
        if task is None:
            assert got.status == 204
            return None
        run = model.handler_run(task)
        named = {"id": run.id, "name": None, "key": run.key, "tags": run.tags}
        assert (got["taskId"], got.body.get("run")) == (task.id, named if task.use_run else None)
        fence = int(got["token"].split(".")[1])
        assert fence > task.fence, "the lease generations of a key must rise"
        task.state, task.token, task.fence, task.reservation = "RUNNING", got["token"], fence, got["reservations"][0]
        return task

    def finish(self, task: Task, cents: int, succeeds: bool) -> None:
        paid = {"budget_id": self.budget, "reservation_id": task.reservation, "work_key": task.id, "final": True}
        assert not self.driver.do("budgets.settle", amount_minor=str(cents), transient=True, **paid).code
        self.model.charges.append(Charge(self.model.handler_run(task), cents, self.model.now_ms))
        lease = {"message_id": "msg" + task.id[3:], "token": task.token}
        if succeeds:
            got, state = self.driver.do("messages.complete", result={"payload": task.id}, **lease), "SUCCEEDED"
        else:
            got = self.driver.do("messages.nack", retry=False, error="no", **lease)
            state = "CANCELLED" if task.run.refusal else "FAILED"
        assert got["state"] == state
        self.model.end_task(task, state)

    def use_old_token(self, old: Task) -> None:
        """Send the token of an ended task to that task, and to the one that has its key now."""
        for task in (old, self.model.holder(old.run, old.key) or old):
            late = {"message_id": "msg" + task.id[3:], "token": old.token, "result": {"payload": "too late"}}
            assert self.driver.do("messages.complete", **late).code == "STALE_CLAIM"
