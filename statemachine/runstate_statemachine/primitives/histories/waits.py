"""Decide whether a message is one that a history waits for. From feature level 5.

Where the answer would take too many reads, it is yes. A needless wake costs a replay, but a missed one stalls the job.
"""

from __future__ import annotations

from collections.abc import Set

from msgspec import UNSET

from runstate_statemachine.core.context import View
from runstate_statemachine.primitives.histories import state as histories
from runstate_statemachine.primitives.histories.records import OPEN_WAITS, RECORDS, History

WAITS_READ_MAX = 64
MESSAGES_READ_MAX = 16


def is_awaited(view: View, history: History, topics: Set[str]) -> bool:
    """Return whether an open wait has one of the topics. A wait without a name has all."""
    if history.cuts:  # a retry from a step may have reopened a wait that the sweep has yet to index
        return True
    if view.rows(RECORDS).count(OPEN_WAITS, history.id) > WAITS_READ_MAX:
        return True
    for _, number in view.rows(RECORDS).ordered_keys(OPEN_WAITS, history.id):
        wait = histories.find_record(view, history, number)
        if wait is not None and (wait.name is UNSET or not topics.isdisjoint(wait.topics or (wait.name,))):
            return True
    return False


def has_answer(view: View, history: History, first: int) -> bool:
    """Return whether a message from a number on is pending, and an open wait has its topic."""
    numbers = range(first, history.last_message + 1)
    if len(numbers) > MESSAGES_READ_MAX:
        return history.pending > 0 and view.rows(RECORDS).count(OPEN_WAITS, history.id) > 0
    messages = (histories.find_message(view, history, number) for number in numbers)
    topics = {each.topic for each in messages if each is not None and each.state == "pending"}
    return bool(topics) and is_awaited(view, history, topics)
