"""The parts of one model call: its text, its reasoning, its tool calls and their results. They are reset together."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from runstate.streams.outbox import Outbox, PartId
from runstate.streams.parts import Part, well_formed

VALUE_CHARACTERS = 8_000  # of arguments or a result. Even with escapes, their piece fits into one write.
NAME_CHARACTERS = 256
RESULT_SUFFIX = ".result"  # of its call's key


class StreamedCall(NamedTuple):
    """A call as the provider has described it. `id` may be empty, and need not be unique."""

    id: str
    name: str
    arguments: str


class ToolResult(NamedTuple):
    """A result in a request. `call` has what that request says about the call, so any of its fields may be empty."""

    call: StreamedCall
    text: str
    is_error: bool = False


@dataclass(eq=False)
class ShownTool:
    """A tool call in the stream. `id` is unique in the job."""

    id: str
    call: StreamedCall
    result: Part
    has_result: bool = False

    def can_have(self, result: ToolResult) -> bool:
        """A framework may invent an ID for a call without one. A request may also omit the call, and so its name."""
        given = result.call
        if not given.name:
            return bool(given.id) and given.id[:NAME_CHARACTERS] == self.call.id
        return given.name == self.call.name and self.call.id in ("", given.id[:NAME_CHARACTERS])

    def show(self, text: str, *, is_error: bool = False) -> None:
        self.has_result = True
        self.result.set(_encode({"id": self.id}, "result", text, {"isError": True} if is_error else {}))


class CallParts:
    """`id` is that of the call's text. The keys of its other parts begin with that key and a dot."""

    def __init__(self, outbox: Outbox, id: PartId) -> None:
        self.id = id
        self.tools: list[ShownTool] = []
        self._outbox = outbox
        self._parts: dict[str, Part] = {}

    def add(self, kind: str, name: str | None = None) -> Part:
        key = self.id.key if kind == "model" else f"{self.id.key}.{len(self._parts)}"
        return self._keep(Part(self._outbox, self.id._replace(key=key, kind=kind, name=name)))

    def add_tool(self, call: StreamedCall, used_ids: Iterable[str]) -> ShownTool:
        """Show a tool call. It keeps the provider's ID, unless that is empty or used."""
        call = StreamedCall(short_name(call.id), short_name(call.name), call.arguments)
        part = self.add("tool", call.name)
        is_usable = call.id and call.id not in used_ids
        id = call.id if is_usable else f"call_{part.id.key.replace('.', '_')}"
        part.set(_encode({"id": id}, "arguments", call.arguments, {} if is_usable else {"providerId": call.id}))
        return self._add_shown(part.id, id, call)

    def restore(self, part: Part, text: str) -> None:
        """Take over a part that the stream has. A result follows its call."""
        self._keep(part)
        if part.id.kind == "tool":
            fields = json.loads(text)
            call = StreamedCall(fields.get("providerId", fields["id"]), part.id.name or "", fields["arguments"])
            self._add_shown(part.id, fields["id"], call)
        for tool in self.tools:
            if tool.result.id.key == part.id.key:
                tool.result = part
                tool.has_result = True

    def end(self) -> bool:
        """Mark the end of its parts, and return whether any has text."""
        return any([part.end() for part in self._parts.values()])  # noqa: C419 - each must end

    def clear(self) -> None:
        self.tools = []
        for part in reversed(list(self._parts.values())):  # so that no reader has a result without its call
            part.set("")

    def _keep(self, part: Part) -> Part:
        self._parts[part.id.key] = part
        return part

    def _add_shown(self, part: PartId, id: str, call: StreamedCall) -> ShownTool:
        result = Part(self._outbox, part._replace(key=part.key + RESULT_SUFFIX, kind="tool-result"))
        self.tools.append(ShownTool(id, call, self._keep(result)))
        return self.tools[-1]


def show_results(tools: Sequence[ShownTool], results: Sequence[ToolResult]) -> None:
    """Give each result to its call. If the IDs leave a choice, the arguments decide, and then the order."""
    left = list(reversed(tools))
    matches: list[tuple[ShownTool, ToolResult]] = []
    for result in reversed(results):
        if fitting := [tool for tool in left if tool.can_have(result)]:
            tool = max(fitting, key=lambda each: (each.call.arguments == result.call.arguments, not each.has_result))
            left.remove(tool)
            matches.append((tool, result))
    for tool, result in reversed(matches):
        tool.show(result.text, is_error=result.is_error)


def short_name(name: str) -> str:
    return well_formed(name[:NAME_CHARACTERS])


def _encode(first: dict[str, Any], name: str, value: str, marks: dict[str, Any]) -> str:
    fields = {**first, name: value[:VALUE_CHARACTERS], **marks}
    if len(value) > VALUE_CHARACTERS:
        fields["shortened"] = True
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
