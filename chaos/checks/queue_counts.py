"""Check that each message is counted in exactly one state.

The state machine updates queue counters incrementally. This module compares them with a full recount of the messages,
once per second of the replayed log. A failed task stops counting when it is retried.
"""

from collections import Counter
from collections.abc import Iterator

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.queues.counts import Counts, counts
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.partitions import PARTITIONS
from runstate_statemachine.primitives.queues.records import (
    DEAD,
    DELAYED,
    FAILED,
    FAILED_IN_QUEUE,
    FAILURE_COUNTS,
    LEASED,
    READY,
    TASK_COUNTS,
    UNSETTLED,
    partition_key,
)
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.log_entry import SYSTEM


class QueueCountChecker:
    """Collects `violations` during a log replay."""

    def __init__(self) -> None:
        self.seconds = 0
        self.violations: list[str] = []

    def check(self, machine: Machine) -> None:
        """Compare the counters of all queues with a recount."""
        self.seconds += 1
        self.violations.extend(f"at log index {machine.index}: {line}" for line in find_miscounts(machine))


def find_miscounts(machine: Machine) -> Iterator[str]:
    """Yield a violation for each queue whose counters differ from its messages."""
    view = machine.view("", SYSTEM)
    there: Counter[tuple[str, str]] = Counter()
    for message in view.rows(MESSAGES).all():
        scope = view.rows(RUNS).get(message.scope_id)
        over = scope is None or runs.effective(view, scope) != runs.ACTIVE
        if not (over and message.state in (READY, DELAYED)):  # pending messages of an ended run do not count
            there[message.mailbox_id, message.state] += 1
    for mailbox in view.rows(QUEUES).all():
        found = Counts(*(there[mailbox.id, state] for state in (READY, DELAYED, LEASED, DEAD)))
        reported = counts(view, mailbox)
        if reported != found:
            yield f"queue {mailbox.name} reports {reported}, but a recount gives {found}"
    yield from _find_miscounted_failures(view)
    yield from _find_miscounted_partitions(view)


def _find_miscounted_partitions(view: View) -> Iterator[str]:
    """Yield a violation for each partition whose size differs from its tasks. An empty one must have no record."""
    found = Counter(partition_key(one) for one in view.rows(MESSAGES).all() if one.partition and one.state in UNSETTLED)
    reported = {partition.key: partition.size for partition in view.rows(PARTITIONS).all()}
    for key in sorted(found.keys() | reported.keys()):
        if reported.get(key) != found.get(key):
            yield f"partition {key} reports {reported.get(key, 'no')} tasks, but a recount gives {found[key]}"


def _find_miscounted_failures(view: View) -> Iterator[str]:
    """Yield a violation for each queue or run whose number of current failures differs from its tasks."""
    rows = view.rows(MESSAGES)
    failed = [task for task in rows.all() if task.state == FAILED]
    current = [task for task in failed if task.retried_as is UNSET]
    by_queue = Counter(task.mailbox_id for task in current)
    by_run = Counter(run_id for task in current for run_id in task.path)
    for mailbox in view.rows(QUEUES).all():
        if (reported := rows.count(FAILED_IN_QUEUE, mailbox.id)) != by_queue[mailbox.id]:
            yield f"queue {mailbox.name} reports {reported} failed tasks, but a recount gives {by_queue[mailbox.id]}"
    for run_id in sorted({run_id for task in failed for run_id in task.path}):
        for reported in (rows.total(FAILURE_COUNTS, (run_id, None)), rows.total(TASK_COUNTS, (run_id, FAILED))):
            if reported != by_run[run_id]:
                yield f"run {run_id} reports {reported} failed tasks, but a recount gives {by_run[run_id]}"
