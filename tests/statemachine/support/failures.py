"""Set up failed tasks."""

from __future__ import annotations

from typing import Any

from tests.statemachine.support.driver import Driver, Result

TRACE = {"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "tracestate": "rojo=00f0, congo=t6"}
EVERY_OPTION = {
    "label": "page 7",
    "ttl_ms": 0,
    "use_run": True,
    "partition": "acme",
    "per_partition": 2,
    "unstreamed": True,
    "input_hash": "3f9a" * 8,
    **TRACE,
}


class Jobs:
    """A run and a queue in which every task gets one attempt."""

    def __init__(self, driver: Driver, name: str = "pages", run: str | None = None, **settings: Any) -> None:
        self.driver = driver
        self.run = run or driver.do("scopes.create")["id"]
        self.queue = driver.do("mailboxes.create", name=name, max_attempts=1, **settings)["id"]

    def submit(self, key: str, **fields: Any) -> str:
        given = {"scope_id": self.run, "mailbox_id": self.queue, "task_key": key, **fields}
        return self.driver.do("tasks.submit", **given)["taskId"]

    def admit(self, **fields: Any) -> Result:
        given = {"scope_id": self.run, "mailbox_id": self.queue, "holder": "ann", "holder_session": "s", **fields}
        return self.driver.do("tasks.admit", include_descendants=True, **given)

    def nack(self, held: Result, **fields: Any) -> Result:
        given = {"retry": True, "error": "bug", **fields}
        return self.driver.do("messages.nack", message_id=held["messageId"], token=held["token"], **given)

    def fail(self, key: str, **fields: Any) -> str:
        """Submit a task and fail it. Return its ID."""
        task_id = self.submit(key, **fields)
        assert self.nack(self.admit())["taskId"] == task_id
        return task_id

    def get(self, task_id: str) -> Result:
        return self.driver.ask("tasks.get", task_id=task_id)
