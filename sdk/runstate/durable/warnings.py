"""Notice in a first run what a replay could not repeat: a tool that is no step, and today's date in a request."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, date, datetime
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any

from runstate.durable.history.store import Store

NAMES_MAX = 10_000  # a program may compute the names of its steps
TURNS_MAX = 64  # or output tools, whose results no request returns, would pile up

# The handoffs and output tools of agent frameworks, which only steer the agent.
_STEERING = re.compile(
    r"transfer_to_agent|handoff(_to_agent)?|exit_loop|final_(result.*|answer)|set_model_response|extract-\d+"
)
_HANDOFF = re.compile("transfer_(back_)?to_.*")

_declared: set[str] = set()

_MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")
_RESULT_FIELDS = ("value", "error", "summary", "content", "task")  # of the records' bodies


# ------------------------------------------------------------------ tools
#
# A tool that has run outside the history runs again at every restart.
#
# The SDK sees no tool, only a response that calls it and a later request that returns its result. A tool is suspect if
# no step has its name, and the routine has recorded nothing in between. A warning before that request would also name
# output tools and denied calls, which never run, and the tools of a parallel agent. In doubt, the SDK stays quiet.


def declare_tool(*names: str) -> None:
    """Note the names of a step or a `once` function. Its tool is safe even if it was denied, and so never started."""
    if len(_declared) < NAMES_MAX:
        _declared.update(names)


class ToolWatch:
    """Follows the tool calls of one routine. Hold the store's lock."""

    def __init__(self, repeatable: Sequence[str]) -> None:
        self._repeatable = repeatable
        self._offered: set[str] = set()
        self._work = 0  # the steps, `once` calls and model calls that no tool's name explains
        self._turns: deque[tuple[list[str], int]] = deque(maxlen=TURNS_MAX)  # suspects, and `_work` at their request
        self._groups: dict[tuple[str, ...], None] = {}  # that `unrecorded` has found, as an ordered set
        self._working: set[str] = set()  # the suspects for which the routine has recorded work

    def note_work(self, name: str) -> None:
        """Note the call of a step or a `once` function."""
        self._work += name not in self._offered

    def note_request(self, tools: Sequence[str]) -> int:
        """Note a model call, which a tool that is an agent may have made. Return the mark for its response."""
        self._offered.update(tools)
        self._work += 1
        return self._work

    def note_response(self, mark: int, summary: Mapping[str, Any] | None) -> None:
        calls = (summary or {}).get("calls", ())
        called = (call["name"] for call in calls if not (call.get("hosted") or _is_handoff(call)))
        if suspects := sorted(set(filter(self._is_suspect, called))):
            self._turns.append((suspects, mark))

    def _is_suspect(self, name: str) -> bool:
        is_safe = name in _declared or _STEERING.fullmatch(name)
        return name in self._offered and not (is_safe or any(fnmatchcase(name, each) for each in self._repeatable))

    def unrecorded(self, is_returned: Callable[[Collection[str]], bool]) -> list[list[str]]:
        """Return groups of tools of which at least one is no step, given a test for the results that a request has."""
        groups = []
        for turn in [each for each in self._turns if is_returned(each[0])]:
            self._turns.remove(turn)
            suspects = list(filter(self._is_suspect, turn[0]))  # again, because a tool may define its own step
            work = self._work - turn[1]
            if work == 0:
                groups += [[name] for name in suspects]
            elif work < len(suspects):
                groups.append(suspects)
            else:
                self._working.update(suspects)
        self._groups |= dict.fromkeys(map(tuple, groups))
        return groups

    def repeated(self) -> Sequence[str] | None:
        """Return the first of those groups in which no tool has recorded work at another call, finished or not.

        A tool that calls a step records nothing if its framework rejects the arguments, or if it returns early.
        """
        unfinished = (names for names, mark in self._turns if self._work - mark >= len(names))
        working = self._working.union(*unfinished)
        return next((each for each in self._groups if working.isdisjoint(each) and _declared.isdisjoint(each)), None)


def _is_handoff(call: Mapping[str, Any]) -> bool:
    """Return whether a tool call only names the next agent. With arguments, it might transfer money instead."""
    return bool(_HANDOFF.fullmatch(call["name"])) and "".join(call["arguments"].split()) == "{}"


def explain_tools(names: Sequence[str]) -> str:
    listed = ", ".join(map(repr, names))
    which = f"tool {listed}" if len(names) == 1 else f"at least one of the tools {listed}"
    return (
        f"{which} is not a step, so it runs again at every wake and restart. Make it a @runstate.step; the guide to "
        "frameworks has recipes for MCP tools. If it has no effect outside the agent and its result cannot change, "
        "list it in the queue's repeatable_tools= instead."
    )


# ------------------------------------------------------------------ dates
#
# A model request with today's date would be another request at a wake on a later day.
#
# The date is harmless if it comes from something that a replay repeats. The SDK cannot trace it through the handler, so
# it stays quiet if any such source has that date, in any spelling.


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


def _find_today(data: object) -> str | None:
    text = str(data)
    now = datetime.now(UTC)
    for day in {now.date(), now.astimezone().date()}:
        if str(day.year) in text and (found := spellings(day).search(text)):
            return found[0]
    return None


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
