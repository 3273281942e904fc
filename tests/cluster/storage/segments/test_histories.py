"""The histories of waiting jobs leave memory, and are read from segments after a restart."""

import tracemalloc
from contextlib import closing

import pytest

from runstate_statemachine.primitives.tasks.history_query import GetSteps
from runstate_statemachine.store.tables import Store
from tests.cluster.storage.segments.test_ended_requests import traced_bytes
from tests.cluster.support.segments import assert_equal
from tests.cluster.support.service_requests import ServiceNode

pytestmark = pytest.mark.slow

JOBS, RECORDS, BODY = 100, 60, "x" * 1_000
WORKER = {"holder": "ann", "holder_session": "s", "history_format": 1}


def add_waiting_job(served, where, key):
    served.do("tasks.submit", task_key=key, **where)
    task = served.do("tasks.admit", **where, **WORKER)
    delivery = {"message_id": task["messageId"], "token": task["token"]}
    records = [{"number": n + 1, "kind": "model", "name": "gpt-4o", "body": BODY} for n in range(RECORDS)]
    assert served.do("messages.append-steps", format=1, records=records, **delivery)["lastRecord"] == RECORDS
    served.do("messages.postpone", delay_ms=86_400_000, **delivery)
    return task["taskId"]


def test_bodies_of_waiting_jobs_stay_on_disk(tmp_path):
    served = ServiceNode(tmp_path)
    where = {"scope_id": served.service.root, "mailbox_id": served.do("mailboxes.create", name="tickets")["id"]}
    with closing(served.node) as node:
        first = add_waiting_job(served, where, "first")
        served.do("tasks.send", task_id=first, topic="chat", data=BODY)
        served.do("tasks.cancel", task_id=first)
        node.settle()
        tracemalloc.start()
        try:
            for number in range(JOBS):
                add_waiting_job(served, where, str(number))
            node.settle()
            bytes_per_record = traced_bytes() // (JOBS * RECORDS)
        finally:
            tracemalloc.stop()
        assert bytes_per_record < 250

        expected = Store()
        expected.load(node.machine.store.dump())
        node.restart()
        assert_equal(node.machine.store, expected)
        request = GetSteps(task_id=first, bodies=True)
        steps = node.machine.query("tasks.steps", request, served.space, served.key("admin", "admin"))
        assert [record.body for record in steps.records] == [BODY] * RECORDS
        assert bytes(steps.messages[0].data) == f'"{BODY}"'.encode()
