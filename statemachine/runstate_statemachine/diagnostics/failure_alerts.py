"""The alert rule for failed tasks that can be retried.

Failures are counted per run from an index, newest run first. The failures of ended runs stay for a week, so a scan can
reach its limit, and then reports what it has found. It reads one task of each run that accepts retries, and none of the
other runs.
"""

from collections.abc import Iterator
from functools import partial

from runstate_statemachine.core.context import View
from runstate_statemachine.diagnostics.alert_types import Finding, Trouble, optional_time
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import RETRY_CANDIDATES, Message, id_of
from runstate_statemachine.primitives.queues.state import IN_SPACE, QUEUES, Queue
from runstate_statemachine.primitives.tasks import retries
from runstate_statemachine.primitives.tasks.views import failure_text
from runstate_statemachine.schema.plurals import pluralize
from runstate_statemachine.store.pagination import PAGE_BYTES_MAX

RUNS_MAX = 2_000  # runs examined per query, beyond the newest of each queue
ERROR_LENGTH_MAX = 200  # characters quoted in the message


class FailureScanner:
    """One scan of the failed tasks of all queues in a space. `partial` is set if it was incomplete."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._remaining = RUNS_MAX
        self._remaining_bytes = PAGE_BYTES_MAX
        self.partial = False

    def scan(self) -> Iterator[Finding]:
        """Yield a finding for each queue that has failed tasks which can be retried."""
        for queue in self._view.rows(QUEUES).ordered(IN_SPACE, self._view.space):
            found = list(self._retryable_by_run(queue))
            if found:
                example = max((task for task, _ in found), key=lambda task: task.number)
                count = sum(count for _, count in found)
                yield Finding("FAILED", example.ended_at_ms, queue.id, partial(_alert, queue, count, example))

    def _retryable_by_run(self, queue: Queue) -> Iterator[tuple[Message, int]]:
        """Yield one retryable failure and their number for each run that has any."""
        view, rows = self._view, self._view.rows(MESSAGES)
        order = rows.order_before(RETRY_CANDIDATES, queue.id)
        while order is not None:
            scope_id, deadline_ms, number = order
            before: tuple[object, ...] = (scope_id,)
            if deadline_ms > view.wall_now_ms and retries.can_retry_in(view, scope_id):
                if self._remaining_bytes <= 0:
                    self.partial = True
                    return
                task = rows[id_of(number)]
                self._remaining_bytes -= MESSAGES.size(task)
                if retries.key_is_taken(view, task):  # unlike the other obstacles, this does not affect the whole run
                    before = order
                else:  # count the run's failures up to this one, without those whose deadline has passed
                    in_time = rows.count(RETRY_CANDIDATES, queue.id, after=(scope_id, view.wall_now_ms + 1))
                    yield task, in_time - rows.count(RETRY_CANDIDATES, queue.id, after=order)
            order = rows.order_before(RETRY_CANDIDATES, queue.id, before)
            if order is not None:
                self._remaining -= 1
                if self._remaining < 0:
                    self.partial = True
                    return


def _alert(queue: Queue, count: int, example: Message) -> Trouble:
    error = failure_text(example)
    quoted = error.partition("\n")[0][:ERROR_LENGTH_MAX]
    return Trouble(
        kind="FAILED",
        severity="bad",
        id=queue.id,
        name=queue.name,
        message=f"Queue {queue.name!r} has {pluralize(count, 'failed job')} that can be retried. "
        f"{example.display_name!r} failed: {quoted}{'' if quoted == error else '…'}",
        since=optional_time(example.ended_at_ms),
        count=count,
        reason=error,
        label=example.display_name,
    )
