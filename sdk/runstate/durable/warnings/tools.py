"""Notice a tool that has run outside the history, and so runs again at every restart.

The SDK sees no tool, only a response that calls it and a later request that returns its result. A tool is suspect if no
step has its name, and the routine has recorded nothing in between. A warning before that request would also name
output tools and denied calls, which never run, and the tools of a parallel agent. In doubt, the SDK stays quiet.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

NAMES_MAX = 10_000  # a program may compute the names of its steps
TURNS_MAX = 64  # or output tools, whose results no request returns, would pile up

# The handoffs and output tools of agent frameworks, which only steer the agent.
_STEERING = re.compile(
    r"transfer_to_agent|handoff(_to_agent)?|exit_loop|final_(result.*|answer)|set_model_response|extract-\d+"
)
_HANDOFF = re.compile("transfer_(back_)?to_.*")

_declared: set[str] = set()


def declare(*names: str) -> None:
    """Note the names of a step or a `once` function. Its tool is safe even if it was denied, and so never started."""
    if len(_declared) < NAMES_MAX:
        _declared.update(names)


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
