"""Derive what a task waits for: messages from its history, and other tasks from its pause or its lease's report."""

from collections.abc import Iterable, Iterator
from itertools import islice

from msgspec import UNSET, UnsetType

from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.deadlocks import state as reports
from runstate_statemachine.primitives.groups import members
from runstate_statemachine.primitives.groups.state import GROUPS
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import OPEN_WAITS, RECORDS, History, HistoryRecord
from runstate_statemachine.primitives.histories.waits import WaitStates, topics_of
from runstate_statemachine.primitives.job_waits.state import JOB_WAITS, OF_PAUSE
from runstate_statemachine.primitives.queues.lifecycle import MESSAGES
from runstate_statemachine.primitives.queues.records import DELAYED, LEASED, UNSETTLED, Message, effective_status
from runstate_statemachine.primitives.tasks.views import AwaitedGroup, AwaitedMessage, WaitsFor, task_link
from runstate_statemachine.runs import state as runs
from runstate_statemachine.schema.types import Response, time_text

WAITS_MAX = 256  # open waits that are read of one history, without the abandoned ones
ABANDONED_MAX = 2_000  # further waits that are read of it, because a job keeps all that it has abandoned
STEPS_MAX = 4_000  # steps that are read of it, after which the remaining waits count as not abandoned
READS_MAX = 1_000  # records after which a query takes no further task; a large record counts as several
EXAMINED_MAX = 5_000  # tasks that a count examines


class WaitingCount(Response, frozen=True):
    """The number of tasks that wait for a message. `partial` is true if the count stopped early, by 1,000."""

    count: int
    partial: bool


class WaitReader:
    """Reads the waits of tasks for one query, and counts the records that this takes."""

    def __init__(self, view: View) -> None:
        self._view = view
        self.reads = 0
        self.examined = 0

    def is_full(self) -> bool:
        return self.reads >= READS_MAX or self.examined >= EXAMINED_MAX

    def waits_for(self, task: Message) -> WaitsFor | UnsetType:
        """Return what a task waits for, or UNSET if that is neither a message nor another task."""
        if task.state not in UNSETTLED:
            return UNSET
        found = WaitsFor(list(self._messages(task)), [], [])
        for target_id in dict.fromkeys(self._target_ids(task)):
            self._add_target(found, target_id)
        return found if found.messages or found.tasks or found.groups else UNSET

    def count_waiting(self, tasks: Iterable[Message]) -> WaitingCount:
        """Count the tasks that wait for a message."""
        count = 0
        for task in tasks:
            if self.is_full():
                return WaitingCount(count, partial=True)
            count += any(self._messages(task))
        return WaitingCount(count, partial=False)

    def _messages(self, task: Message) -> Iterator[AwaitedMessage]:
        """Yield the open waits that have neither a pending message nor a deadline in the past."""
        view = self._view
        self.examined += 1
        if not view.rows(RECORDS).count(OPEN_WAITS, task.history_id):
            return
        history = histories.find(view, task.history_id)
        if history is None or effective_status(view, task).state not in UNSETTLED:
            return
        states = WaitStates(view, history, STEPS_MAX)
        for wait in islice(self._open_waits(history, states), WAITS_MAX):
            topics = topics_of(wait)
            self.reads += max(len(topics), 1) + wait.size // BYTES_PER_RECORD
            if states.state_of(wait) == "open":
                until = None if wait.until_ms is UNSET else time_text(wait.until_ms)
                question_id = UNSET if wait.question is UNSET else wait.name
                yield AwaitedMessage(wait.number, topics, time_text(wait.at_ms), until, question_id)

    def _open_waits(self, history: History, states: WaitStates) -> Iterator[HistoryRecord]:
        """Yield the waits without an outcome, unless they are abandoned."""
        keys = self._view.rows(RECORDS).ordered_keys(OPEN_WAITS, history.id)
        for _, number in islice(keys, WAITS_MAX + ABANDONED_MAX):
            wait = histories.find_record(self._view, history, number)
            assert wait is not None, (history, number)
            reads_before = states.reads
            is_abandoned = states.is_abandoned(wait)
            self.reads += states.reads - reads_before
            if is_abandoned:
                self.reads += 1 + wait.size // BYTES_PER_RECORD
            else:
                yield wait

    def _target_ids(self, task: Message) -> list[str]:
        view = self._view
        ids = []
        if task.state == DELAYED:
            pause = (task.id, task.last_lease_generation)
            ids = [wait.target_id for wait in view.rows(JOB_WAITS).ordered(OF_PAUSE, pause)]
        elif task.state == LEASED and task.lease is not None and (report := reports.find(view, task.lease.token)):
            ids = [wait.target.id for wait in report.waits]
        self.reads += len(ids)
        return ids if ids and effective_status(view, task).state == task.state else []

    def _add_target(self, found: WaitsFor, target_id: str) -> None:
        """Add an unfinished task or group. A worker can report any ID, even one of another space."""
        view = self._view
        if view.rows(MESSAGES).is_settled(target_id) or view.rows(GROUPS).is_settled(target_id):
            return
        if (task := view.rows(MESSAGES).get(target_id)) is not None and task.task and runs.is_visible(view, task):
            found.tasks.append(task_link(task))
        elif (group := view.rows(GROUPS).get(target_id)) is not None and runs.is_visible(view, group):
            counts = members.counts(view, group.id)
            found.groups.append(AwaitedGroup(group.id, group.scope_id, counts.members, counts.members - counts.ended))
