"""Notice today's date in a model request, which would be another request at a wake on a later day.

The date is harmless if it comes from something that a replay repeats. The SDK cannot trace it through the handler, so
it stays quiet if any such source has that date, in any spelling.
"""

from __future__ import annotations

import re
from datetime import UTC, date, datetime
from functools import lru_cache

from runstate.durable.history.store import Store

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_RESULT_FIELDS = ("value", "error", "summary", "content", "task")  # of the records' bodies


@lru_cache(maxsize=2)
def spellings(day: date) -> re.Pattern[str]:
    """Return the pattern of a date. `sdk/fixtures/dates.json` specifies it for both SDKs."""
    name = rf"{_MONTHS[day.month - 1]}[a-z]*\.?"
    ordinal = rf"0?{day.day}(st|nd|rd|th)?"
    forms = (
        rf"{day.year}[-/]0?{day.month}[-/]0?{day.day}",
        rf"({name} +{ordinal}|{ordinal} {name}),? (\d\d:\d\d:\d\d )?{day.year}",
        rf"(0?{day.month}/0?{day.day}|0?{day.day}[./]0?{day.month})[./]{day.year}",
    )
    return re.compile(rf"(?<!\d)({'|'.join(forms)})(?!\d)")


def _find_today(data: object) -> str | None:
    text = str(data)
    now = datetime.now(UTC)
    for day in {now.date(), now.astimezone().date()}:
        if str(day.year) in text and (found := spellings(day).search(text)):
            return found[0]
    return None


class DateWatch:
    """Follows where one attempt may have got today's date."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._has_source = False
        self._searched: set[int] = set()  # the numbers of records, so that a long conversation searches each once

    def note_source(self, data: object) -> None:
        """Note JSON data that a replay gets again, but not from the history: the input, or a result of `once`."""
        self._has_source = self._has_source or _find_today(data) is not None

    def find_unexplained(self, texts: object) -> str | None:
        """Return today's date as some texts spell it, unless it has a source."""
        store = self._store
        if self._has_source or store.has_start_note or (found := _find_today(texts)) is None:
            return None
        with store.lock:
            records = {each for name in _RESULT_FIELDS for each in store.history.records_with(name)}
            messages = store.message_data()
        unsearched = [each for each in records if each.number not in self._searched]
        self.note_source([messages, *(each.body.get(name) for each in unsearched for name in _RESULT_FIELDS)])
        self._searched.update(each.number for each in unsearched)
        return None if self._has_source else found
