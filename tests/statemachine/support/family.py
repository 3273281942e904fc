"""Drive tasks that send, gather and wait for other tasks."""

DAY_MS = 86_400_000
LEASE_MS = 600_000
WORKER = {"holder": "ann", "holder_session": "s", "lease_seconds": LEASE_MS // 1000, "include_descendants": True}


class Family:
    """A run and a queue. Each task is delivered when it is submitted, and is known by its ID."""

    history_format = 1  # of the worker

    def __init__(self, driver):
        self.driver = driver
        self.run = driver.do("scopes.create")["id"]
        self.queue = driver.do("mailboxes.create", name="agents", backlog_limit=100_000)["id"]
        self.deliveries = {}

    def do(self, name, /, **arguments):
        result = self.driver.do(name, **arguments)
        assert not result.code, result.body
        return result

    def admit(self):
        where = {"scope_id": self.run, "mailbox_id": self.queue}
        task = self.do("tasks.admit", history_format=self.history_format, **where, **WORKER)
        self.deliveries[task["taskId"]] = {"message_id": task["messageId"], "token": task["token"]}
        return task["taskId"]

    def start(self, key, **fields):
        self.do("tasks.submit", **{"scope_id": self.run, "mailbox_id": self.queue, "task_key": key, **fields})
        return self.admit()

    def create_group(self, owner, size, **fields):
        key = self.read(owner)["taskKey"]
        where = {"parent_scope_id": self.run, "mailbox_id": self.queue, "name": key}
        caller = {"owner_key": key, "owner_id": owner, "caller_task_id": owner}
        fields = where | caller | fields
        return self.do("groups.create", condition="ALL_TERMINAL", expected_members=size, **fields)["groupId"]

    def gather(self, owner, keys, **fields):
        """Return a group, and its members."""
        group = self.create_group(owner, len(keys), **fields)
        self.do("groups.submit-many", group_id=group, tasks=[{"taskKey": key, "input": 1} for key in keys])
        return group, [self.admit() for _ in keys]

    def pause(self, task, *waits):
        self.do("messages.postpone", delay_ms=365 * DAY_MS, waits=list(waits), **self.deliveries[task])

    def ask_for(self, task, topic, number=1, **fields):
        record = {"number": number, "kind": "wait", "name": topic, "body": "secret", **fields}
        self.do("messages.append-steps", format=1, records=[record], **self.deliveries[task])

    def complete(self, task):
        self.do("messages.complete", **self.deliveries[task])

    def fail(self, task):
        self.do("messages.nack", retry=False, **self.deliveries[task])

    def cancel(self, task):
        self.do("tasks.cancel", task_id=task)

    def retry(self, task):
        self.do("tasks.retry", task_id=task)
        return self.admit()

    def settle(self, ms=1):
        self.driver.advance(ms)
        for _ in range(4):
            self.driver.apply(advance_ms=1)

    def read(self, task):
        return self.driver.ask("tasks.get", task_id=task)

    def state(self, task):
        self.settle()
        found = self.read(task)
        return found.code or ("PAUSED" if "delayedUntil" in found.body else found["state"])

    def rows(self, table):
        return len(self.driver.first.store.rows(table))
