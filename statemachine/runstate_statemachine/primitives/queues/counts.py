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
    COUNTED,
    DEAD_IN_MAILBOX,
    DELAYED,
    IN_STATE,
    LEASED,
    READY,
    UNSETTLED_IN_MAILBOX,
    Message,
)
from runstate_statemachine.primitives.queues.state import Mailbox
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import SCOPES
from runstate_statemachine.schema.types import COUNT_MAX

RUNS_MAX = 1_000  # with something unsettled in one mailbox, that one look judges


@dataclass(frozen=True, slots=True)
class Counts:
    """What lies in a mailbox, by its state now."""

    ready: int
    delayed: int
    leased: int
    dead: int


def first_of_runs(view: View, mailbox: Mailbox) -> list[Message]:
    """Of each run that has something unsettled in the mailbox one that is; of RUNS_MAX at most."""
    rows, found, after = view.rows(MESSAGES), list[Message](), None
    while len(found) < RUNS_MAX:
        message = next(rows.ordered(UNSETTLED_IN_MAILBOX, mailbox.id, after=after), None)
        if message is None:
            break
        found.append(message)
        after = (message.scope_id, COUNT_MAX << 64)  # behind all of that run
    return found


def counts(view: View, mailbox: Mailbox, firsts: list[Message] | None = None) -> Counts:
    """What lies in the mailbox by now. firsts: what `first_of_runs` said, if it was asked already."""
    rows, ended = view.rows(MESSAGES), {READY: 0, DELAYED: 0}
    for message in first_of_runs(view, mailbox) if firsts is None else firsts:
        scope_id = message.scope_id
        scope = view.rows(SCOPES).get(scope_id)
        if scope is None or runs.effective(view, scope) != runs.ACTIVE:
            for state in ended:
                ended[state] += rows.tally(COUNTED, (mailbox.id, scope_id, state))
    return Counts(
        rows.tally(IN_STATE, (mailbox.id, READY)) - ended[READY],
        rows.tally(IN_STATE, (mailbox.id, DELAYED)) - ended[DELAYED],
        rows.tally(IN_STATE, (mailbox.id, LEASED)),
        rows.count(DEAD_IN_MAILBOX, mailbox.id),
    )
