"""Write the parts of a job's stream: a single one, and all those of a model call."""

from __future__ import annotations

import io
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from runstate._core.runtime import native
from runstate.streams.outbox import STREAM_CHARACTERS_MAX, Outbox, PartId

VALUE_CHARACTERS = 8_000  # of arguments or a result. Even with escapes, their piece fits into one write.
NAME_CHARACTERS = 256
RESULT_SUFFIX = ".result"  # of its call's key


class Part:
    """One part, which sends only the text that differs from what the stream already has. It is thread-safe.

    `stored` is the text that it already has, and `has_ended` whether that is complete.
    """

    def __init__(self, outbox: Outbox, id: PartId, stored: str = "", *, has_ended: bool = False) -> None:
        self.id = id
        self._outbox = outbox
        self._lock = native.Lock()
        self._text = io.StringIO(stored, newline="")  # its position is the end of what this pass has written
        self._high_surrogate = ""
        self._has_ended = has_ended

    def write(self, text: str) -> None:
        with self._lock:
            if self._high_surrogate or not text.isascii():
                text = self._whole_characters(self._high_surrogate + text)
            position = self._text.tell()
            if position > STREAM_CHARACTERS_MAX:
                return
            stored = self._text.read(len(text))
            if not text.startswith(stored):
                self._text.seek(position)
                self._text.write(text)
                self._replace()
            elif new := text[len(stored) :]:
                self._text.write(new)
                self._has_ended = False
                self._outbox.add(self.id, new)

    def rewind(self) -> None:
        """Begin a new pass, which sends nothing for as long as it repeats the text."""
        with self._lock:
            self._text.seek(0)
            self._high_surrogate = ""

    def end(self) -> bool:
        """Discard the text that this pass has not repeated, and mark the end. Return whether any text is left."""
        with self._lock:
            position = self._text.tell()
            if self._text.read(1):
                self._text.seek(position)
                self._replace()
            if position > 0 and not self._has_ended:
                self._has_ended = True
                self._outbox.add(self.id, "", end=True)
            return position > 0

    def set(self, text: str) -> None:
        """Make this its whole text."""
        self.rewind()
        self.write(text)
        self.end()

    def _replace(self) -> None:
        self._text.truncate()
        self._has_ended = False
        self._outbox.add(self.id, self._text.getvalue(), reset=True)

    def _whole_characters(self, text: str) -> str:
        """A provider can split a surrogate pair between two events, and the cluster accepts only whole characters."""
        self._high_surrogate = text[-1:] if "\ud800" <= text[-1:] <= "\udbff" else ""
        return _well_formed(text.removesuffix(self._high_surrogate))


def _well_formed(text: str) -> str:
    """Join the surrogate pairs of a text, and replace its other surrogates."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


# ------------------------------------------------------------------ model calls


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
    """The parts of one model call: its text, its reasoning, its tool calls and their results. They are reset together.

    `id` is that of the call's text. The keys of its other parts begin with that key and a dot.
    """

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
    return _well_formed(name[:NAME_CHARACTERS])


def _encode(first: dict[str, Any], name: str, value: str, marks: dict[str, Any]) -> str:
    fields = {**first, name: value[:VALUE_CHARACTERS], **marks}
    if len(value) > VALUE_CHARACTERS:
        fields["shortened"] = True
    return json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
