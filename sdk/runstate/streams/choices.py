"""What a program has chosen to show in a job's stream."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TypedDict

from runstate._core.work.call_tracking import call_variable
from runstate.errors import ConfigError

UNSTREAMED: ContextVar[bool] = call_variable("runstate_unstreamed", False)  # inside a step with stream=False


class StreamContent(TypedDict, total=False):
    """What the stream of a queue's jobs has, besides their questions and `part` blocks.

    Attributes:
        text: Whether it has the text of streamed model calls, and a response that becomes the job's result. Defaults
            to `True`.
        reasoning: Whether it has the reasoning of streamed model calls. Defaults to `False`.
        tools: The names of the tools whose calls and results it has, or `True` for all tools of streamed model calls.
            Defaults to `False`.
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

    def only_named_tools(self) -> Choice:
        return Choice(text=False, tools=self.tools is not True and self.tools)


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
