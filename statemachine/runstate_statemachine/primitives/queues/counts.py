"""How much lies in a mailbox, right at once after a run with any number of messages in it has ended.

Kept are sums by mailbox, run and state. Whoever counts goes from one run that has something unsettled to the next, and
counts nothing that is pending in one that has ended, whether or not the bookkeeping came by. Behind so many runs it
counts what is there as records.
"""

from __future__ import annotations

from dataclasses import dataclass

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import (
    DEAD_IN_QUEUE,
    DELAYED,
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

RUNS_MAX = 1_000  # with something unsettled in one mailbox, that one look judges


@dataclass(frozen=True, slots=True)
class Counts:
    """What lies in a mailbox, by its state now."""

    ready: int
    delayed: int
    leased: int
    dead: int


def first_per_run(view: View, mailbox: Queue) -> list[Message]:
    """Of each run that has something unsettled in the mailbox one that is; of RUNS_MAX at most."""
    rows, found, after = view.rows(MESSAGES), list[Message](), None
    while len(found) < RUNS_MAX:
        message = next(rows.ordered(UNSETTLED_IN_QUEUE, mailbox.id, after=after), None)
        if message is None:
            break
        found.append(message)
        after = (message.scope_id, COUNT_MAX << 64)  # behind all of that run
    return found


def counts(view: View, mailbox: Queue, firsts: list[Message] | None = None) -> Counts:
    """What lies in the mailbox by now. firsts: what `first_of_runs` said, if it was asked already."""
    rows, ended = view.rows(MESSAGES), {READY: 0, DELAYED: 0}
    for message in first_per_run(view, mailbox) if firsts is None else firsts:
        scope_id = message.scope_id
        scope = view.rows(RUNS).get(scope_id)
        if scope is None or runs.effective(view, scope) != runs.ACTIVE:
            for state in ended:
                ended[state] += rows.total(RUN_COUNTS, (mailbox.id, scope_id, state))
    return Counts(
        rows.total(STATE_COUNTS, (mailbox.id, READY)) - ended[READY],
        rows.total(STATE_COUNTS, (mailbox.id, DELAYED)) - ended[DELAYED],
        rows.total(STATE_COUNTS, (mailbox.id, LEASED)),
        rows.count(DEAD_IN_QUEUE, mailbox.id),
    )
