"""Every message is counted in exactly one state: what a queue tells of itself, beside its messages one by one.

The machine keeps sums, which follow each change. Here they are compared with a count that knows nothing of them, in the
state as it was at every second of the log.
"""

from collections import Counter
from collections.abc import Iterator

from runstate_statemachine.machine import Machine
from runstate_statemachine.primitives.queues.counts import Counts, counts
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DEAD, DELAYED, LEASED, READY
from runstate_statemachine.primitives.queues.state import QUEUES
from runstate_statemachine.runs import state as runs
from runstate_statemachine.runs.state import RUNS
from runstate_statemachine.schema.log_entry import SYSTEM


class Recount:
    """Given to the replay of a log. wrong: what was told and what there was, a line each."""

    def __init__(self) -> None:
        self.seconds = 0
        self.wrong: list[str] = []

    def look(self, machine: Machine) -> None:
        """Compare all queues as they are now."""
        self.seconds += 1
        self.wrong.extend(f"at entry {machine.index} {line}" for line in miscounted(machine))


def miscounted(machine: Machine) -> Iterator[str]:
    """A line for each queue that tells something else than there is."""
    view = machine.view("", SYSTEM)
    there: Counter[tuple[str, str]] = Counter()
    for message in view.rows(MESSAGES).all():
        scope = view.rows(RUNS).get(message.scope_id)
        over = scope is None or runs.effective(view, scope) != runs.ACTIVE
        if not (over and message.state in (READY, DELAYED)):  # pending work of a run that has ended is none
            there[message.mailbox_id, message.state] += 1
    for mailbox in view.rows(QUEUES).all():
        found = Counts(*(there[mailbox.id, state] for state in (READY, DELAYED, LEASED, DEAD)))
        told = counts(view, mailbox)
        if told != found:
            yield f"queue {mailbox.name} tells {told}, and there are {found}"
