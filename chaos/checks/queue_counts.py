"""Check that each message is counted in exactly one state.

The state machine updates queue counters incrementally. This module compares them with a full recount of the messages,
once per second of the replayed log.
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
