"""Count the messages of a queue by state, without scanning them.

Indexes keep counts per queue, run and state. A query visits each run that has unsettled messages and subtracts the
pending messages of ended runs. The result therefore reflects the end of a run immediately, before the sweep. Beyond
RUNS_MAX runs, the stored states are counted.
"""

from dataclasses import dataclass

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DEAD_COUNTS,
    DEAD_IN_QUEUE,
    DELAYED,
    FAILED_IN_QUEUE,
    FAILED_IN_SPACE,
    FAILURE_COUNTS,
    LEASED,
    READY,
    RUN_COUNTS,
    STATE_COUNTS,
    UNSETTLED_IN_QUEUE,
    Message,
)
from runstate_statemachine.primitives.queues.state import Queue
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.types import COUNT_MAX

RUNS_MAX = 1_000  # runs examined per queue


@dataclass(frozen=True, slots=True)
class Counts:
    """The number of messages of a queue in each state."""

    ready: int
    delayed: int
    leased: int
    dead: int


def first_per_run(view: View, queue: Queue) -> list[Message]:
    """Return the first unsettled message of each run in the queue, for at most RUNS_MAX runs."""
    rows, found, after = view.rows(MESSAGES), list[Message](), None
    while len(found) < RUNS_MAX:
        message = next(rows.ordered(UNSETTLED_IN_QUEUE, queue.id, after=after), None)
        if message is None:
            break
        found.append(message)
        after = (message.scope_id, COUNT_MAX << 64)  # skip the rest of this run
    return found


def counts(view: View, queue: Queue, firsts: list[Message] | None = None) -> Counts:
    """Return the current counts of a queue. `firsts` is the result of `first_per_run`, if the caller already has it."""
    rows, ended = view.rows(MESSAGES), {READY: 0, DELAYED: 0}
    for message in first_per_run(view, queue) if firsts is None else firsts:
        scope_id = message.scope_id
        run = view.rows(RUNS).get(scope_id)
        if run is None or runs.effective(view, run) != runs.ACTIVE:
            for state in ended:
                ended[state] += rows.total(RUN_COUNTS, (queue.id, scope_id, state))
    return Counts(
        rows.total(STATE_COUNTS, (queue.id, READY)) - ended[READY],
        rows.total(STATE_COUNTS, (queue.id, DELAYED)) - ended[DELAYED],
        rows.total(STATE_COUNTS, (queue.id, LEASED)),
        dead(view, queue.id),
    )


def dead(view: View, mailbox_id: str) -> int:
    """Return the number of dead letters in a queue, without those that are being purged."""
    rows = view.rows(MESSAGES)
    stored = rows.count(DEAD_IN_QUEUE, mailbox_id)
    return stored and stored - sum(rows.total(DEAD_COUNTS, (path[0], mailbox_id)) for path in runs.hidden_paths(view))


def failed(view: View, scope_id: str | None, mailbox_id: str | None) -> int:
    """Return the number of failed tasks that have not been retried, without those that are being purged.

    `scope_id` selects a run with its descendants, and `mailbox_id` a queue. None selects all.
    """
    rows = view.rows(MESSAGES)
    if scope_id is not None:
        stored = rows.total(FAILURE_COUNTS, (scope_id, mailbox_id))
    elif mailbox_id is not None:
        stored = rows.count(FAILED_IN_QUEUE, mailbox_id)
    else:
        stored = rows.count(FAILED_IN_SPACE, view.space)
    if not stored:
        return 0
    hidden = [path[0] for path in runs.hidden_paths(view) if scope_id is None or scope_id in path]
    return stored - sum(rows.total(FAILURE_COUNTS, (run_id, mailbox_id)) for run_id in hidden)
