"""A client's reason for ending a message counts as storage, unless it was recorded below feature level 4."""

from __future__ import annotations

import pytest

from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from tests.statemachine.support.driver import Driver
from tests.statemachine.support.failures import Jobs


def cancelled_task(jobs, text):
    jobs.driver.do("tasks.cancel", task_id=jobs.submit(text[0]), reason=text)


def rejected_task(jobs, text):
    jobs.submit(text[0])
    jobs.nack(jobs.admit(), retry=False, error=text)


def dead_letter(jobs, text):
    driver, place = jobs.driver, {"scope_id": jobs.run, "mailbox_id": jobs.queue}
    driver.do("messages.send", payload=1, **place)
    held = driver.do("messages.receive", holder="ann", holder_session="s", **place)
    driver.do("messages.nack", message_id=held["message"]["id"], token=held["token"], retry=False, error=text)


@pytest.mark.parametrize("level", [3, 4])
@pytest.mark.parametrize(("end", "error_bytes"), [(cancelled_task, 0), (rejected_task, 3_900), (dead_letter, 3_900)])
def test_reason_is_counted_if_it_was_recorded_at_level_4(end, error_bytes, level):
    driver = Driver(feature_level=level)
    jobs, rows = Jobs(driver), driver.first.store.rows(MESSAGES)
    end(jobs, "a" * 100)
    short = rows.weight
    end(jobs, "b" * 4_000)
    driver.raise_feature_level(4)
    assert rows.weight - 2 * short == error_bytes + (3_900 if level == 4 else 0)
