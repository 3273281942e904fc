"""The state of a busy service in one state machine, and the events that end all of its work at once."""

from collections import defaultdict
from unittest.mock import patch

from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.pools import state as pools
from runstate_statemachine.primitives.queues.selection import dispatch
from runstate_statemachine.primitives.tasks import hooks
from runstate_statemachine.schema.log_entry import FEATURE_LEVEL, decode_entry
from runstate_statemachine.schema.types import time_text
from runstate_statemachine.tenancy.spaces import SPACES
from tests.statemachine.support.driver import WALL_START_MS, Driver

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
WORKER = {"holder": "ann", "holder_session": "s"}
LEASE = {**WORKER, "lease_seconds": 3600}
MONEY = {"currency": "USD", "scale": 2, "limit_minor": "1000"}
CENT = {"budgets": [{"name": "customers", "reserve": "0.01"}]}
PLENTY = 10**9


class Service(Driver):
    """A driver with one replica and no checks.

    Args:
        size: The number of customers at their cap. Each has a run, a budget key, a partition with a waiting job, a
            job that has asked a question, and a job in a full queue.
        others: The number of requests that also use every other primitive.

    Attributes:
        made: The responses that created the state, by kind.
        observe: Runs each entry, which it gets as a function.
    """

    def __init__(self, size, others):
        super().__init__(begun=False)
        self.first, self.made, self.observe = Machine(), defaultdict(list), lambda apply: apply()
        self.first.on_internal_error = _raise
        self._begin(feature_level=3)  # raising it leaves work for due items too
        self._declare(size, others)
        for _ in range(others):
            self._gather("", None, "ALL_TERMINAL")
        self.raise_feature_level(FEATURE_LEVEL)
        self.make("", "mailboxes.change", mailbox_id=self.queues["hooked"], on_failure="UNDO")
        for n in range(size):
            self._add_customer(str(n))
        for n in range(others):
            run = self.make("request", "scopes.create", parent_id=self.root, tags={"customer": f"paying-{n}"})["id"]
            self._add_jobs(run, n)
            self._add_leases(run, str(n))
            self._add_waits(run, str(n))
        self._add_family(others)
        self._add_hook_job(size)
        self._add_histories(min(others, histories.PENDING_MAX))

    def append(self, data):
        return self.observe(lambda: self.first.apply(self.first.index + 1, decode_entry(data))).outcomes

    def try_out(self, operations):
        """Apply an entry, and roll it back."""
        store = self.first.store
        with patch.object(store, "commit", list):
            results = self.apply(operations)
        store.undo(0, 0)
        return results

    def make(self, kind, name, /, **fields):
        result = self.do(name, **fields)
        assert not result.code, result
        if kind:
            self.made[kind].append(result.body)
        return result.body

    def drain(self):
        """Apply empty entries, as a leader does, until no work continues."""
        while self.first.is_due(self.lease_ms + 1, self.wall_ms + 1):
            self.apply(advance_ms=1)

    def poll(self, queue):
        return {"scope_id": self.root, "mailbox_id": self.queues[queue], "include_descendants": True, **LEASE}

    def send(self, queue, run, **options):
        return self.make(queue, "tasks.submit", scope_id=run, mailbox_id=self.queues[queue], task_key=queue, **options)

    def take(self, queue, kind=""):
        task = self.make(kind, "tasks.admit", **self.poll(queue))
        return {"message_id": task["messageId"], "token": task["token"]}

    def _declare(self, size, others):
        def create(name, /, **fields):
            return self.make("", name, **fields)["id"]

        self.organization = self.first.store.rows(SPACES)[self.space].organization_id
        self.root = create("runs.join", name="service")
        self.budget = create("budgets.create", name="customers", by_tag="customer", reset_every="DAY", **MONEY)
        self.monthly = create("budgets.create", name="monthly", reset_every="MONTH", **MONEY)
        self.total = create("budgets.create", name="total", **MONEY | {"limit_minor": str(PLENTY)})
        self.quota = create("allowances.create", name="rate", units_limit=1, window_seconds=600)
        self.pool = create("permits.create", name="slots", units=1)
        self.wide_pool = create("permits.create", name="wide", units=1_000_000)
        self.barrier = create("barriers.create", scope_id=self.root, target=others)
        self.open_barrier = create("barriers.create", scope_id=self.root, target=others + 1)
        self.work_limit = create("work-limits.create", name="limit", scope_id=self.root, max_outstanding=1_000_000)
        settings = {"jobs": {"requirements": CENT}, "full": {"backlog_limit": size}}
        names = ("jobs", "full", "approvals", "running", "failed", "dead", "steps", "blocked", "shared", "durable")
        names += ("declined", "hooked", "hooked.on_failure")
        self.queues = {name: create("mailboxes.create", name=name, **settings.get(name, {})) for name in names}
        self.shared_task = self.send("shared", self.root)["taskId"]
        self.group = self._gather("", self.root, "N_ACCEPTED", threshold=1)
        self.make("result", "groups.submit", group_id=self.group, task_key="first", input=1)
        self.make("", "messages.complete", **self.take("steps"))
        self.make("", "allowances.consume", allowance_id=self.quota, scope_id=self.root, holder="ann")
        self.make("", "permits.acquire", permit_id=self.pool, scope_id=self.root, lease_seconds=60, **WORKER)
        self.make("", "claims.acquire", key="hot", scope_id=self.root, lease_seconds=60, **WORKER)
        self.make("api key", "spaces.create-key", space_id=self.space, hash=bytes(32), expires_at=_after(DAY_MS))
        self.actor = self.key("admin", "admin", "read", "resource_config", "work")
        self.make("purge", "purges.create", older_than_seconds=0)

    def _gather(self, kind, run, condition, **options):
        where = {"mailbox_id": self.queues["steps"], "parent_scope_id": run}
        return self.make(kind, "groups.create", condition=condition, **where, **options)["groupId"]

    def _add_family(self, size):
        """Give the shared task many parents, and a group that is cancelled with it."""
        owner = {"name": "owned", "owner_key": "shared", "owner_id": self.shared_task, "cancel_with_owner": True}
        group = self._gather("", self.root, "ALL_TERMINAL", **owner)
        for n in range(size):
            self.make("", "groups.submit", group_id=group, task_key=str(n), input=1)
            self.make(
                "", "tasks.submit", scope_id=self.root, mailbox_id=self.queues["approvals"], task_key=f"parent {n}"
            )
            self.make(
                "", "messages.postpone", delay_ms=DAY_MS, waits=[{"taskId": self.shared_task}], **self.take("approvals")
            )

    def _add_hook_job(self, size):
        """The jobs of the customers get their hooks later, when their runs end together."""
        task = self.send("hooked", self.root)["taskId"]
        owner = {"scope_id": self.root, "owner_key": "hooked", "owner_id": task}
        for n in range(size):
            self.make("", "once.acquire", key=f"undone-{n}", **owner, **LEASE)
        self.make("", "tasks.cancel", task_id=task)
        self.apply(advance_ms=1)
        run = self.make("", "runs.join", name=hooks.RUN_NAME)["id"]
        self.make("hook", "tasks.admit", **self.poll("hooked.on_failure") | {"scope_id": run})

    def _add_customer(self, key):
        facts = {"key": key, "tags": {"customer": key}, "deadline": _after(3 * DAY_MS)}
        run = self.make("", "scopes.create", parent_id=self.root, **facts)["id"]
        self.make("", "budgets.charge", budget_id=self.budget, scope_id=run, holder="ann", amount="10", work_key=key)
        self.send("jobs", run, partition=key)
        assert self.do("tasks.admit", **self.poll("jobs")).status == 204
        self.send("approvals", run, parent_id=self.shared_task)
        delivery = self.take("approvals")
        wait = {"number": 1, "kind": "wait", "name": f"qst_{key}", "body": "", "question": "Approve?"}
        self.make("", "messages.append-steps", format=1, records=[wait], **delivery)
        self.make("", "messages.postpone", delay_ms=HOUR_MS, **delivery)
        self.send("full", run)
        self.send("hooked", run)
        self.send("declined", run, partition=key if int(key) % 2 else None)
        delivery = self.take("declined")
        self.make(
            "", "messages.append-steps", format=1, records=[{"number": 1, "kind": "step", "body": ""}], **delivery
        )
        self.make("", "messages.nack", retry=False, decline={"build": "new", "recordedBy": ["old"]}, **delivery)

    def _add_jobs(self, run, n):
        key, queues = str(n), self.queues
        self.send("jobs", run, idempotency=(f"session:{n}", b"request"))
        self.send("running", run, work_limit="limit")
        waits = [{"id": "1", "groupId": (group := self._gather("group", run, "ALL_TERMINAL"))}]
        self.make("", "waits.report", token=self.take("running", "delivery")["token"], waits=waits)
        self.make("member", "groups.submit", group_id=self.group, task_key=key, input=1, partition="large")
        self.make("", "groups.submit", group_id=group, task_key=key, input=1)
        self.send("failed", run, input=1)
        self.make("", "messages.nack", retry=False, error=key, **self.take("failed"))
        self.make("dead", "messages.send", scope_id=run, mailbox_id=queues["dead"], payload=1)
        received = self.make("", "messages.receive", **self.poll("dead"))
        self.make("", "messages.nack", message_id=received["message"]["id"], token=received["token"], retry=False)
        reserve = {"name": "total", "reserveMinor": str(1 + n % dispatch.BUCKETS_MAX)}
        self.send("blocked", run, requirements={"pools": [{"name": "slots"}], "budgets": [reserve]})
        self.make("", "tasks.join", task_id=self.shared_task, subscriber_id=key, scope_id=run)
        self.make("", "schedules.declare", scope_id=run, mailbox_id=queues["full"], name=key, every_seconds=3600)
        self.make("", "scopes.complete", scope_id=self.make("", "scopes.create", parent_id=self.root)["id"])

    def _add_histories(self, length):
        """Give a running, a successful and a failed task a history and a stream with this many rows of each kind."""
        for kind in ("durable", "kept", "failed durable"):
            where = {"scope_id": self.root, "mailbox_id": self.queues["durable"]}
            task = self.make("", "tasks.submit", task_key=kind, input=1, **where)["taskId"]
            delivery = self.take("durable", kind)
            for number in range(1, length + 1):
                record = {"number": number, "kind": "model", "body": "reply"}
                stream = {"first": number, "pieces": [{"key": str(number), "text": "word " * 2_000}]}
                fields = {"records": [record], "stream": stream, "keep_ms": HOUR_MS}
                self.make("", "messages.append-steps", format=1, **fields, **delivery)
                self.make("", "tasks.send", task_id=task, topic="chat", data=1, key=str(number))
            if kind == "kept":
                self.make("", "messages.complete", **delivery)
        self.make("", "messages.nack", retry=False, **delivery)

    def _add_leases(self, run, key):
        keyed = {"quotas": [{"name": "rate", "key": key}], "pools": [{"name": "slots", "key": key}]}
        self.make("hold", "holds.acquire", scope_id=run, requirements=keyed | CENT, **LEASE)
        self.make("grant", "permits.acquire", permit_id=self.wide_pool, scope_id=run, **LEASE)
        self.make("claim", "claims.acquire", scope_id=self.root, key=key, **LEASE)
        self.make("once", "once.acquire", scope_id=self.root, key=key, **LEASE)
        done = {"scope_id": self.root, "key": f"{key}:done"}
        self.make("", "once.complete", token=self.make("", "once.acquire", ttl_ms=0, **done, **LEASE)["token"], **done)
        money = {"budget_id": self.total, "amount": "0.01", "settle_by": _after(HOUR_MS)}
        self.make("", "budgets.charge", budget_id=self.monthly, scope_id=run, holder="ann", amount="1", work_key=key)
        self.make("reservation", "budgets.reserve", scope_id=run, holder="ann", **money)

    def _add_waits(self, run, key):
        wait = {"scope_id": run, "holder": key, "ttl_seconds": 1800}
        self.make("quota waiter", "allowances.wait", allowance_id=self.quota, units=1, **wait)
        self.make("pool waiter", "permits.wait", permit_id=self.pool, units=1, **wait)
        wait |= {"holder_session": "s", "wait_ms": 30_000}
        self.make(
            "claim waiter", "claims.acquire", key="hot", idempotency=(f"c{key}", b""), **wait | {"scope_id": self.root}
        )
        needs = {"quotas": [{"name": "rate", "key": key}]}
        self.make("hold waiter", "holds.acquire", requirements=needs, idempotency=(f"h{key}", b""), **wait)
        for barrier in (self.barrier, self.open_barrier):
            self.make("", "barriers.arrive", barrier_id=barrier, arrival_key=key)
        self.make("timer", "timers.create", scope_id=self.root, every_seconds=86_400)
        self.make("fired", "timers.create", scope_id=self.root, after_seconds=0)
        self.make("", "events.emit", scope_id=run, type="progress", idempotency=(f"{key}:1", b""))
        self.make("", "idempotency.acknowledge", keys=[f"{key}:1"])
        self.do("scopes.create", parent_id="scp_unknown", idempotency=(key, b"request"), attempt=2)

    def incidents(self):
        """Make much work due at once, and yield what happened. The caller must `drain` after each."""
        self.make("", "messages.hold-hook", hold_ms=1, **self.take("hooked"))
        self.make("", "permits.resize", permit_id=self.pool, units=2 * pools.CHANGES_MAX)
        self.make("", "allowances.change", allowance_id=self.quota, units_limit=2)
        self.make("", "barriers.reset", barrier_id=self.barrier)
        self.make("", "barriers.arrive", barrier_id=self.open_barrier, arrival_key="last")
        self.make("", "tasks.cancel", task_id=self.shared_task)
        self.make("", "tasks.retry", task_id=self.made["failed durable"][0]["taskId"], from_step=2)
        (hook,) = self.made["hook"]
        self.make("", "messages.complete", message_id=hook["messageId"], token=hook["token"])
        yield "limits change"
        for name, ms in (
            ("waiters are probed", 3_000),
            ("waiters are absent", 3_000),
            ("waiters time out", HOUR_MS // 2),
            ("leases, delays and schedules are due", HOUR_MS // 2),
            ("the budget resets", DAY_MS),
        ):
            self.advance(ms)
            yield name
        keyed = self.make("", "scopes.create", parent_id=self.root, key="purged early")["id"]
        self.make("", "scopes.complete", scope_id=keyed)
        self.make("", "purges.create", scope_id=self.root, results_older_than_seconds=0)
        yield "results are purged"
        self.advance(2 * DAY_MS)
        yield "runs reach one deadline"
        self.make("", "purges.create", tags={"customer": "0"}, erase=True)
        yield "a customer is erased"
        self.make("", "mailboxes.change", mailbox_id=self.queues["jobs"], requirements={})
        self.make("", "budgets.delete", budget_id=self.budget)
        yield "the budget is deleted"
        self.advance(8 * DAY_MS)
        yield "their retention ends"
        self.make("", "scopes.cancel", scope_id=self.root)
        yield "the service is stopped"
        self.advance(100 * DAY_MS)
        yield "all retention ends"
        self.make("", "spaces.delete", space_id=self.space)
        yield "the space is deleted"


def _after(ms):
    return time_text(WALL_START_MS + ms)


def _raise(error):
    raise error
