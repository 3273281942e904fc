"""Write the parts of a job's stream: a single one, and all those of a model call."""

from __future__ import annotations

import io
import json
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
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

    @property
    def response(self) -> str:
        """The key of the model call that has requested it."""
        return self.result.id.key.partition(".")[0]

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
        self.tools: dict[str, ShownTool] = {}  # by the keys of their results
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
        elif (tool := self.tools.get(part.id.key)) is not None:
            tool.result = part
            tool.has_result = True

    def end(self) -> bool:
        """Mark the end of its parts, and return whether any has text."""
        return any([part.end() for part in self._parts.values()])  # noqa: C419 - each must end

    def clear(self) -> None:
        self.tools = {}
        for part in reversed(list(self._parts.values())):  # so that no reader has a result without its call
            part.set("")

    def _keep(self, part: Part) -> Part:
        self._parts[part.id.key] = part
        return part

    def _add_shown(self, part: PartId, id: str, call: StreamedCall) -> ShownTool:
        result = Part(self._outbox, part._replace(key=part.key + RESULT_SUFFIX, kind="tool-result"))
        self.tools[result.id.key] = ShownTool(id, call, self._keep(result))
        return self.tools[result.id.key]


def show_results(tools: Sequence[ShownTool], turns: Iterable[Sequence[ToolResult]]) -> None:
    """Give each result to its call. `turns` has the results after each run of calls, all from the last to the first.

    A program may put each result directly after its call, so the earlier turns count too. But frameworks may shorten
    old results, which must not change the stream. Those turns therefore serve only the calls that have no result, and
    those of the responses that the last turn answers.
    """
    left = set(tools)
    by_id = defaultdict[str, list[ShownTool]](list)
    for tool in reversed(tools):
        by_id[tool.call.id].append(tool)
    matches: list[tuple[ShownTool, ToolResult]] = []
    for number, turn in enumerate(turns):
        for result in turn:
            given = result.call
            # Without an ID, only its arguments tell an earlier call from one of another conversation.
            without_id = [tool for tool in by_id[""] if number == 0 or tool.call.arguments == given.arguments]
            candidates = by_id[short_name(given.id)] + without_id if given.id else without_id
            if fitting := [tool for tool in candidates if tool in left and tool.can_have(result)]:
                tool = max(fitting, key=lambda each: (each.call.arguments == given.arguments, not each.has_result))
                left.remove(tool)
                matches.append((tool, result))
        if number == 0:
            answered = {tool.response for tool, _ in matches}
            left = {tool for tool in left if not tool.has_result or tool.response in answered}
        if not left:
            break
    for tool, result in reversed(matches):
        tool.show(result.text, is_error=result.is_error)


def short_name(name: str) -> str:
    return _well_formed(name[:NAME_CHARACTERS])


def _encode(first: dict[str, Any], name: str, value: str, marks: dict[str, Any]) -> str:
    if len(value) > VALUE_CHARACTERS:
        return as_text({**first, name: _shorten(value), **marks, "shortened": True})
    return as_text({**first, name: value, **marks})


def _shorten(text: str) -> str:
    """Cut a text. A JSON object or array stays one, because a page reads its fields."""
    with suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(text), (dict, list)):
            sizes = range(VALUE_CHARACTERS)
            size = bisect_right(sizes, VALUE_CHARACTERS, key=lambda each: len(as_text(_pruned(value, each)))) - 1
            return as_text(_pruned(value, size))
    return text[:VALUE_CHARACTERS]


def _pruned(value: Any, size: int) -> Any:
    """Cut all strings and objects to a size, and arrays to a tenth of it, so that their first items stay readable."""
    if isinstance(value, dict):
        return {name: _pruned(item, size) for name, item in islice(value.items(), size)}
    if isinstance(value, list):
        return [_pruned(item, size) for item in value[: (size + 9) // 10]]
    return value[:size] if isinstance(value, str) else value


def as_text(value: Any) -> str:
    """Return a string itself, and any other value as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, separators=(",", ":"))
