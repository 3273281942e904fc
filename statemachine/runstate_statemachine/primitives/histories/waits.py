"""Decide whether a history waits for a message, and whether one of its waits is still open.

Where that would take too many reads, it does. A needless wake costs a replay, but a missed one stalls the job.
"""

from collections.abc import Set
from typing import Literal, TypeAlias

from msgspec import UNSET

from runstate_statemachine.core.cleanup_hooks import BYTES_PER_RECORD
from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import (
    CLOSING,
    OPEN_WAITS,
    PENDING_OFFERS,
    PENDING_ON_TOPIC,
    RECORDS,
    SENT,
    History,
    HistoryRecord,
)

# A wait is "withdrawn" if its worker has said so, or if no replay reaches it. Discarding its outcome, or that of the
# step around it, reopens it.
WaitState: TypeAlias = Literal["open", "answered", "expired", "withdrawn"]

ENCLOSING_STEPS_MAX = 64  # that are read to learn whether a wait is abandoned
WAITS_READ_MAX = 64
MESSAGES_READ_MAX = 16


def topics_of(wait: HistoryRecord) -> tuple[str, ...]:
    """Return the topics of a wait. One that has none takes any."""
    return wait.topics or (() if wait.name is UNSET else (wait.name,))


def has_topic(record: HistoryRecord, topics: Set[str]) -> bool:
    """Return whether a record is a wait on one of the topics."""
    return record.kind == "wait" and (record.name is UNSET or not topics.isdisjoint(topics_of(record)))


def is_withdrawn_by_worker(view: View, record: HistoryRecord) -> bool:
    """Return whether a record is a wait that has failed without an answer, as when its caller was cancelled."""
    return view.feature_level >= 8 and record.kind == "wait" and record.ending == "failed" and record.answer is UNSET


class WaitStates:
    """Derives the states of one history's waits, for one request.

    Attributes:
        reads: The steps that it has read. A large one counts as several.
    """

    def __init__(self, view: View, history: History, steps_max: int = ENCLOSING_STEPS_MAX) -> None:
        """After `steps_max` steps have been read, the remaining waits count as not abandoned."""
        self._view = view
        self._history = history
        self._steps_max = steps_max
        self._steps: dict[int, bool] = {}  # whether the waits in each are abandoned
        self.reads = 0

    def state_of(self, wait: HistoryRecord) -> WaitState:
        if wait.discarded or is_withdrawn_by_worker(self._view, wait):
            return "withdrawn"
        if wait.ending is not UNSET:
            return "answered" if wait.ending == "succeeded" else "expired"
        if wait.answer is not UNSET or self._has_message(topics_of(wait)):
            return "answered"
        if wait.until_ms is not UNSET and wait.until_ms <= self._view.read_now_ms:
            return "expired"
        return "withdrawn" if self.is_abandoned(wait) else "open"

    def is_abandoned(self, wait: HistoryRecord) -> bool:
        """Return whether a step around a wait has ended or was discarded, so that no replay reaches the wait."""
        steps = self._steps
        visited = []
        number = wait.parent
        is_abandoned = False
        while number is not UNSET and not is_abandoned:
            if number in steps:
                is_abandoned = steps[number]
                break
            step = histories.find_record(self._view, self._history, number) if len(steps) < self._steps_max else None
            if step is None:
                break
            self.reads += 1 + step.size // BYTES_PER_RECORD
            steps[number] = False  # a worker can name any parent, so this also ends a cycle
            visited.append(number)
            is_abandoned = step.ending is not UNSET or step.discarded is True
            number = step.parent
        steps.update(dict.fromkeys(visited, is_abandoned))
        return is_abandoned

    def _has_message(self, topics: tuple[str, ...]) -> bool:
        history = self._history
        if not history.pending:
            return False
        return any(self._view.rows(SENT).total(PENDING_ON_TOPIC, (history.id, one)) for one in topics or ("",))


def is_awaited(view: View, history: History, topics: Set[str]) -> bool:
    """Return whether an open wait has one of the topics. A wait without a name has all."""
    if history.cuts:  # a retry from a step may have reopened a wait that the sweep has yet to index
        return True
    if view.rows(RECORDS).count(OPEN_WAITS, history.id) > WAITS_READ_MAX:
        return True
    for _, number in view.rows(RECORDS).ordered_keys(OPEN_WAITS, history.id):
        wait = histories.find_record(view, history, number)
        if wait is not None and has_topic(wait, topics):
            return True
    return False


def is_closed(view: View, history: History, topic: str) -> bool:
    """Return whether a wait has closed a topic. The index still has the records that a sweep is about to discard."""
    for _, number in view.rows(RECORDS).ordered_keys(CLOSING, (history.id, topic)):
        view.search()
        if not history.is_cut(number):
            return True
    return False


def topic_of_unread_offer(view: View, history: History) -> str | None:
    """Return the topic of the oldest pending offer. The index still has those that a sweep is about to discard."""
    offer = next(view.rows(SENT).ordered(PENDING_OFFERS, history.id, after=history.messages_cut), None)
    return None if offer is None else offer.topic


def has_answer(view: View, history: History, first: int) -> bool:
    """Return whether a message from a number on is pending, and an open wait has its topic."""
    numbers = range(first, history.last_message + 1)
    if len(numbers) > MESSAGES_READ_MAX:
        return history.pending > 0 and view.rows(RECORDS).count(OPEN_WAITS, history.id) > 0
    messages = (histories.find_message(view, history, number) for number in numbers)
    topics = {each.topic for each in messages if each is not None and each.state == "pending"}
    return bool(topics) and is_awaited(view, history, topics)
