"""What a program has chosen to show in a job's stream."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TypedDict

from runstate._core.work.call_tracking import call_variable
from runstate.errors import ConfigError, NonRetryableError

UNSTREAMED: ContextVar[bool] = call_variable("runstate_unstreamed", False)  # inside a step with stream=False


class StreamContent(TypedDict, total=False):
    """What the stream of a queue's jobs has, besides their questions and `part` blocks.

    Attributes:
        text: Whether it has the text of streamed model calls, and a response that becomes the job's result. Defaults
            to `True`.
        reasoning: Whether it has the reasoning of streamed model calls. Defaults to `False`.
        tools: The names of the tools whose calls and results it has, or `True` for all. Defaults to `False`.
    """

    text: bool
    reasoning: bool
    tools: bool | Collection[str]


@dataclass(frozen=True)
class Choice:
    """Valid `StreamContent`."""

    text: bool = True
    reasoning: bool = False
    tools: bool | frozenset[str] = False

    def shows_tool(self, name: str) -> bool:
        return self.tools if isinstance(self.tools, bool) else name in self.tools

    def only_tools(self) -> Choice:
        return Choice(text=False, tools=self.tools)

    def find_misspelling(self, offered: Collection[str]) -> NonRetryableError | None:
        """Return the error for a name that misspells a tool of a request. Any other name may be another request's."""
        if isinstance(self.tools, bool):
            return None
        for name in sorted(self.tools.difference(offered)):
            spellings = _spellings(name)
            for real in offered:
                if real not in self.tools and _simplified(real) in spellings:
                    return NonRetryableError(
                        f"stream: 'tools' has {name!r}, but the model's tool is named {real!r}, so the model call was "
                        "not sent. Correct the name. If these are two tools, rename one."
                    )
        return None


def _simplified(name: str) -> str:
    return re.sub(r"([a-z])\1+", r"\1", re.sub(r"[-_. ]", "", name.lower()))


def _spellings(name: str) -> set[str]:
    """Only a slip counts, because real names can differ in one character, as `get_cart` and `get_chart` do."""
    pairs = (found.start() for found in re.finditer("(?=[a-zA-Z]{2})", name))
    swapped = (name[:at] + name[at + 1] + name[at] + name[at + 2 :] for at in pairs)
    return {_simplified(each) for each in (name, *swapped)}


def parse_choice(stream: object) -> Choice | None:
    """Return what the option `stream` chooses, or None for no stream. Raises ConfigError."""
    if isinstance(stream, bool):
        return Choice() if stream else None
    if not isinstance(stream, Mapping):
        raise ConfigError(f'stream: must be True or False, or options such as {{"tools": True}}, not {stream!r:.80}')
    for name, value in stream.items():
        if name not in StreamContent.__annotations__:
            raise ConfigError(f"stream: has the unknown key {name!r:.80}; its keys are 'text', 'reasoning' and 'tools'")
        if name != "tools" and not isinstance(value, bool):
            raise ConfigError(f"stream: {name!r} must be True or False, not {value!r:.80}")
    return Choice(stream.get("text", True), stream.get("reasoning", False), _parse_tools(stream.get("tools", False)))


def _parse_tools(tools: object) -> bool | frozenset[str]:
    if isinstance(tools, bool):
        return tools
    if not isinstance(tools, (list, tuple, set, frozenset)) or not all(isinstance(name, str) for name in tools):
        raise ConfigError(f"stream: 'tools' must be True, False or a list of names, not {tools!r:.80}")
    return frozenset(tools)
