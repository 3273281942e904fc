"""Count the tasks that wait for another build, and say how to start it."""

import shlex
from typing import NamedTuple

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DECLINED_IN_QUEUE, READY, Message
from runstate_statemachine.schema.types import COUNT_MAX

BUILDS_MAX = 20  # that are listed for a queue


class Leftovers(NamedTuple):
    """The ready tasks of a queue that have the same `needs_build`. `first` is the oldest."""

    first: Message
    size: int


def leftovers(view: View, mailbox_id: str) -> list[Leftovers]:
    """Return the declined tasks that are ready, by build. This reads one task of each."""
    rows = view.rows(MESSAGES)
    found: list[Leftovers] = []
    after = None
    while len(found) < BUILDS_MAX:
        first = next(rows.ordered(DECLINED_IN_QUEUE, mailbox_id, after), None)
        if first is None or first.state != READY:
            break
        remaining = rows.count(DECLINED_IN_QUEUE, mailbox_id, after)
        after = (0, first.needs_build or "", COUNT_MAX << 64)
        found.append(Leftovers(first, remaining - rows.count(DECLINED_IN_QUEUE, mailbox_id, after)))
    return found


def remedy(task: Message) -> str:
    """Return what lets a declined task go on, as a clause."""
    if not task.needs_build:
        return "deploy a fix, or start the code that ran before with `RUNSTATE_LEFTOVERS=1` and a new `RUNSTATE_BUILD`"
    variables = f"RUNSTATE_BUILD={shlex.quote(task.needs_build)} RUNSTATE_LEFTOVERS=1"
    return f"start the image or commit of build {task.needs_build!r} with `{variables}`"
