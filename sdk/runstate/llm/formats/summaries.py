"""Find what people read in a call, so that histories and streams need to know no API format.

That is the text, the tool calls and the reasoning of a response, and the results of tools in a request. Media are left
out. Each reader takes a whole response or one event of a stream, and accepts any JSON.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Any

from runstate.durable.history.content import shorten
from runstate.llm.formats.conversations import listed
from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at
from runstate.llm.usage import Api
from runstate.streams.parts import Part, StreamedCall, ToolResult, as_text

TEXT_CHARACTERS = 4_000
ARGUMENT_CHARACTERS = 2_000
NAME_CHARACTERS = 256
CALLS_MAX = 32
# The types of the calls whose results the program returns. The provider runs those of any other type.
_PROGRAM_CALLS = (
    "tool_use",
    "function_call",
    "custom_tool_call",
    "computer_call",
    "shell_call",
    "local_shell_call",
    "apply_patch_call",
)
# The fields in which OpenAI's own tools have their arguments, unless that is `action`.
_BUILT_IN_ARGUMENTS = ("actions", "operation", "code", "queries", "revised_prompt", "file_id", "video_id")
_PATH_STEP = re.compile(r"\.([^.\[]+)|\['(.*?)'\]|\[(\d{1,9})\]")  # of a JSONPath
_SEPARATOR = "\n\n"


@dataclass
class _ToolCall:
    """`pieces` are the arguments that a stream sends later. They replace the placeholder in `arguments`."""

    name: str
    arguments: Any
    id: str
    type: str = "function_call"
    choice: int = 0
    has_failed: bool = False
    pieces: list[str] = field(default_factory=list)


class Summary:
    """Collects the text and the tool calls of one response. `part` gets the text of its first choice as that arrives.

    Attributes:
        streamed_choices: The choices of a chat completion that have had text or a tool call in a delta.
    """

    def __init__(self, api: Api, part: Part | None = None) -> None:
        self._read = _READERS[api]
        self._part = None if self._read is _read_embeddings else part
        self.clear()

    def add(self, event: Json) -> None:
        """Read a whole response, or the next event of a stream."""
        self._read(self, event)

    def stored(self) -> dict[str, Any] | None:
        """Return the field `summary` of a record, or None if the response has neither text nor a tool call."""
        is_shortened = len(self._calls) > CALLS_MAX

        def cut(text: str, limit: int) -> str:
            nonlocal is_shortened
            is_shortened |= len(text) > limit
            return shorten(text, limit)

        text = cut("\n\n".join("".join(pieces) for _, pieces in sorted(self._texts.items())), TEXT_CHARACTERS)
        calls = [
            {"name": cut(call.name, NAME_CHARACTERS), "arguments": cut(_arguments(call), ARGUMENT_CHARACTERS)}
            | ({"hosted": True} if call.type == "server_tool_use" else {})
            for call in self._calls[:CALLS_MAX]
        ]
        marks = {"shortened": True} if is_shortened else {}
        return {"text": text, "calls": calls, **marks} if text or calls else None

    @property
    def text(self) -> str:
        """The whole text of the first choice."""
        return "".join(self._texts.get(0, ()))

    @property
    def has_text(self) -> bool:
        return bool(self._texts)

    def tool_calls(self) -> Iterator[tuple[StreamedCall, ToolResult | None]]:
        """Yield the calls of the first choice. One that the provider has run comes with an empty result."""
        for call in self._calls:
            if call.choice == 0:
                shown = StreamedCall(call.id, call.name, _arguments(call))
                yield shown, None if call.type in _PROGRAM_CALLS else ToolResult(shown, "", call.has_failed)

    def clear(self) -> None:
        self._texts: dict[int, list[str]] = {}  # by choice
        self._calls: list[_ToolCall] = []
        self._latest: dict[Hashable, _ToolCall] = {}  # by their position in the response
        self.streamed_choices: set[int] = set()
        if self._part is not None:
            self._part.rewind()

    def add_text(self, text: Any, choice: int = 0) -> None:
        if text and isinstance(text, str):
            self._texts.setdefault(choice, []).append(text)
            if self._part is not None and choice == 0:
                self._part.write(text)

    def add_call(self, position: Hashable, call: _ToolCall, *, may_repeat: bool = False) -> None:
        """Begin a call. Some servers repeat its name and ID in every event, and others give all calls one position."""
        latest = self._latest.get(position)
        if call.name and not (may_repeat and call.id and latest and latest.id == call.id):
            self._latest[position] = call
            self._calls.append(call)

    def add_arguments(self, position: Hashable, arguments: Any) -> None:
        """Add the next piece of a call's arguments, or all of them as an object."""
        call = self._latest.get(position)
        if call and isinstance(arguments, str):
            call.pieces.append(arguments)
        elif call and isinstance(arguments, dict):
            call.arguments = arguments

    def add_argument(self, position: Hashable, piece: Json) -> None:
        """Add one of Gemini's `partialArgs`, which is a value or the next piece of a string."""
        call = self._latest.get(position)
        steps = _PATH_STEP.findall(text_at(piece, "jsonPath"))
        if call and len(steps) < 100:
            path = [int(index) if index else name or quoted for name, quoted, index in steps]
            value = piece.get("stringValue", piece.get("numberValue", piece.get("boolValue")))
            call.arguments = _with_value(call.arguments, path, value)


def _with_value(old: Any, path: list[str | int], value: Any) -> Any:
    if not path:
        return old + value if isinstance(old, str) and isinstance(value, str) else value
    step, *rest = path
    if isinstance(step, str):
        return object_at(old) | {step: _with_value(at(old, step), rest, value)}
    items = listed(old)
    return [*items[:step], _with_value(items[step] if step < len(items) else None, rest, value), *items[step + 1 :]]


def _arguments(call: _ToolCall) -> str:
    return as_text("".join(call.pieces) or call.arguments or {})


def _add_blocks(summary: Summary, blocks: Any, position: int = 0) -> None:
    """Read content blocks, items or steps that have a `type`."""
    for block in listed(blocks):
        kind = text_at(block, "type")
        if kind in ("message", "model_output"):
            for part in listed(block.get("content")):
                summary.add_text(at(part, "text") or at(part, "refusal"))
        elif kind == "text":
            summary.add_text(block.get("text"))
        elif kind.endswith(("tool_use", "_call")):
            summary.add_call(position, _call_in(block, kind))


def _call_in(block: Json, kind: str) -> _ToolCall:
    built_in = {name: block[name] for name in _BUILT_IN_ARGUMENTS if block.get(name)}
    arguments = block.get("arguments") or block.get("input") or built_in or block.get("action")
    call = _ToolCall(text_at(block, "name") or kind, arguments, text_at(block, "call_id") or text_at(block, "id"), kind)
    call.has_failed = block.get("status") == "failed" or bool(block.get("error"))
    if block.get("execution") == "client":
        call.type = "function_call"
    elif at(block, "environment", "type") == "container_reference":
        call.type = "container_call"
    return call


def _read_chat(summary: Summary, event: Json) -> None:
    """Read one field of each choice, because some servers repeat a delta in `text`, or all of them in `message`."""
    for choice in objects_at(event, "choices"):
        number = count_at(choice, "index")
        delta = object_at(choice, "delta")
        if any(map(delta.get, ("content", "refusal", "tool_calls", "function_call"))):
            summary.streamed_choices.add(number)
        is_streamed = number in summary.streamed_choices
        message = delta if is_streamed else object_at(choice, "message")
        if not message and not delta:
            summary.add_text(choice.get("text"), number)  # a legacy completion
        for part in (*listed(message.get("content")), message.get("refusal")):
            summary.add_text(at(part, "text") or part, number)
        for call in listed(message.get("tool_calls")) + listed(message.get("function_call")):
            called = object_at(call, "function") or object_at(call, "custom") or object_at(call)
            position = (number, count_at(call, "index"))
            arguments = called.get("arguments") or called.get("input")
            begun = _ToolCall(text_at(called, "name"), arguments, text_at(call, "id"), choice=number)
            summary.add_call(position, begun, may_repeat=is_streamed)
            summary.add_arguments(position, arguments)


def _read_responses(summary: Summary, event: Json) -> None:
    if event.get("object") == "response.compaction":  # its output repeats earlier messages, such as the user's
        return
    kind = text_at(event, "type")
    position = count_at(event, "output_index")
    if output := objects_at(event, "output") or objects_at(event, "response", "output"):
        summary.clear()  # the last event of a stream repeats everything
        _add_blocks(summary, output)
    elif kind == "response.output_item.added":
        _add_blocks(summary, event.get("item"), position)
    elif kind in ("response.output_text.delta", "response.refusal.delta"):
        summary.add_text(event.get("delta"))
    elif kind.endswith(("_arguments.delta", "_input.delta")):
        summary.add_arguments(position, event.get("delta"))


def _read_messages(summary: Summary, event: Json) -> None:
    position = count_at(event, "index")
    blocks = event.get("content") or at(event, "message", "content") or event.get("content_block")
    _add_blocks(summary, blocks, position)
    summary.add_text(at(event, "delta", "text"))
    summary.add_arguments(position, at(event, "delta", "partial_json"))


def _read_gemini(summary: Summary, event: Json) -> None:
    for candidate in objects_at(event, "candidates"):
        number = count_at(candidate, "index")
        for part in objects_at(candidate, "content", "parts"):
            if not part.get("thought"):
                summary.add_text(part.get("text"), number)
            if call := object_at(part, "functionCall"):
                begun = _ToolCall(text_at(call, "name"), call.get("args"), text_at(call, "id"), choice=number)
                summary.add_call(number, begun)
                for piece in objects_at(call, "partialArgs"):
                    summary.add_argument(number, piece)


def _read_interactions(summary: Summary, event: Json) -> None:
    position = count_at(event, "index")
    delta = object_at(event, "delta")
    _add_blocks(summary, event.get("steps") or event.get("outputs") or event.get("step"), position)
    if delta.get("type") == "text":
        summary.add_text(delta.get("text"))
    summary.add_arguments(position, delta.get("arguments"))


def _read_converse(summary: Summary, event: Json) -> None:
    position = count_at(event, "contentBlockIndex")
    for block in (*objects_at(event, "output", "message", "content"), object_at(event, "start")):
        for part in (block, *objects_at(block, "citationsContent", "content")):
            summary.add_text(part.get("text"))
        if call := object_at(block, "toolUse"):
            kind = text_at(call, "type") or "tool_use"
            summary.add_call(
                position, _ToolCall(text_at(call, "name"), call.get("input"), text_at(call, "toolUseId"), kind)
            )
    summary.add_text(at(event, "delta", "text"))
    summary.add_arguments(position, at(event, "delta", "toolUse", "input"))


def _read_embeddings(summary: Summary, event: Json) -> None:
    if count := sum(len(listed(event.get(name))) for name in ("data", "embedding", "embeddings", "predictions")):
        summary.add_text("1 embedding" if count == 1 else f"{count} embeddings")


_READERS: dict[Api, Callable[[Summary, Json], None]] = {
    "chat": _read_chat,
    "responses": _read_responses,
    "embeddings": _read_embeddings,
    "messages": _read_messages,
    "gemini": _read_gemini,
    "gemini_embeddings": _read_embeddings,
    "interactions": _read_interactions,
    "converse": _read_converse,
}

# ------------------------------------------------------------------ reasoning


def reasoning_in(api: Api, event: Json, *, is_first: bool) -> str:
    """Return what an event adds to the reasoning of its first choice. `is_first` says that there was none before.

    Its readers yield each text with whether that is a delta, because the last event of some streams repeats all deltas
    in whole blocks. Signatures and encrypted blocks are in other fields.
    """
    read = _REASONING_READERS.get(api)
    found = [] if read is None else [(text, is_delta) for text, is_delta in read(event) if text]
    deltas = "".join(text for text, is_delta in found if is_delta)
    return deltas or (_SEPARATOR.join(text for text, _ in found) if is_first else "")


def _chat_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    for choice in objects_at(event, "choices"):
        for name in ("delta", "message") if count_at(choice, "index") == 0 else ():
            message = object_at(choice, name)
            yield text_at(message, "reasoning_content") or text_at(message, "reasoning"), name == "delta"
            for block in objects_at(message, "content"):  # Mistral
                yield "".join(text_at(part, "text") for part in objects_at(block, "thinking")), name == "delta"


def _responses_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    kind = text_at(event, "type")
    if kind in ("response.reasoning_summary_text.delta", "response.reasoning_text.delta"):
        yield text_at(event, "delta"), True
    elif kind == "response.reasoning_summary_part.added" and count_at(event, "summary_index"):
        yield _SEPARATOR, True
    elif event.get("object") != "response.compaction":
        for item in objects_at(event, "output") or objects_at(event, "response", "output"):
            if item.get("type") == "reasoning":
                for part in objects_at(item, "summary") or objects_at(item, "content"):
                    yield text_at(part, "text"), False


def _messages_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    for block in objects_at(event, "content") or objects_at(event, "message", "content"):
        yield text_at(block, "thinking"), False
    yield text_at(event, "content_block", "thinking") or text_at(event, "delta", "thinking"), True


def _gemini_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    for candidate in objects_at(event, "candidates"):
        for part in objects_at(candidate, "content", "parts") if count_at(candidate, "index") == 0 else ():
            if part.get("thought"):
                yield text_at(part, "text"), True


def _interactions_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    for step in objects_at(event, "steps") or objects_at(event, "outputs") or [object_at(event, "step")]:
        for part in objects_at(step, "summary") if step.get("type") == "thought" else ():
            yield text_at(part, "text"), "step" in event
    if at(event, "delta", "type") == "thought_summary":
        yield text_at(event, "delta", "content", "text"), True


def _converse_reasoning(event: Json) -> Iterator[tuple[str, bool]]:
    for block in objects_at(event, "output", "message", "content"):
        yield text_at(block, "reasoningContent", "reasoningText", "text"), False
    yield text_at(event, "delta", "reasoningContent", "text"), True


_REASONING_READERS: dict[Api, Callable[[Json], Iterator[tuple[str, bool]]]] = {
    "chat": _chat_reasoning,
    "responses": _responses_reasoning,
    "messages": _messages_reasoning,
    "gemini": _gemini_reasoning,
    "interactions": _interactions_reasoning,
    "converse": _converse_reasoning,
}

# ------------------------------------------------------------------ the results of tools

_Item = StreamedCall | ToolResult


def results_backwards(body: Json) -> Iterator[list[ToolResult]]:
    """Yield the results that follow each run of calls in a request, all from the last to the first."""
    results: list[ToolResult] = []
    calls: list[StreamedCall] = []
    for item in _items_backwards(body):
        if isinstance(item, StreamedCall):
            calls.append(item)
        elif calls:
            yield [_with_call(result, calls) for result in results]
            results = [item]
            calls = []
        else:
            results.append(item)
    yield [_with_call(result, calls) for result in results]


def _with_call(result: ToolResult, calls: list[StreamedCall]) -> ToolResult:
    """Complete a result with its call, and remove that from `calls`. Both are visited from the last to the first."""
    for call in calls:
        if call.id == result.call.id and result.call.name in ("", call.name):
            calls.remove(call)
            return result._replace(call=call)
    return result


def _items_backwards(body: Json) -> Iterator[_Item]:
    """The shapes of the formats do not overlap, so one walk reads them all."""
    for message in reversed(objects_at(body, "messages") or objects_at(body, "contents") or _inputs(body)):
        blocks = objects_at(message, "content") or objects_at(message, "parts")
        items = [item for each in (message, *blocks) for item in _items_of(each)]
        yield from reversed(items)


def _inputs(body: Json) -> list[dict[str, Any]]:
    return [item for item in listed(body.get("input")) if isinstance(item, dict)]


def _items_of(block: Json) -> Iterator[_Item]:
    kind = text_at(block, "type")
    if block.get("role") in ("tool", "function"):
        yield _result(text_at(block, "tool_call_id"), text_at(block, "name"), block.get("content"))
    elif kind == "tool_result":
        yield _result(text_at(block, "tool_use_id"), "", block.get("content"), is_error=block.get("is_error") is True)
    elif kind.endswith("_call_output"):
        output = None if at(block, "output", "type") == "computer_screenshot" else block.get("output")
        outcomes = filter(None, (object_at(command, "outcome") for command in objects_at(block, "output")))
        is_error = block.get("status") == "failed" or any(outcome.get("exit_code") != 0 for outcome in outcomes)
        call_id = text_at(block, "call_id") or text_at(block, "id")  # a local shell has only the latter
        yield _result(call_id, "", output, is_error=is_error)
    elif kind == "tool_search_output":
        yield _result(text_at(block, "call_id"), "", as_text(objects_at(block, "tools")))
    elif kind == "function_result":
        is_error = block.get("is_error") is True
        yield _result(text_at(block, "call_id"), text_at(block, "name"), block.get("result"), is_error=is_error)
    elif response := object_at(block, "functionResponse") or object_at(block, "function_response"):
        yield _result(text_at(response, "id"), text_at(response, "name"), response.get("response"))
    elif result := object_at(block, "toolResult"):
        yield _result(text_at(result, "toolUseId"), "", result.get("content"), is_error=result.get("status") == "error")
    elif kind == "tool_use" or kind.endswith("_call"):
        yield _call(text_at(block, "call_id") or text_at(block, "id"), block, kind)
    for call in objects_at(block, "tool_calls"):
        yield _call(text_at(call, "id"), object_at(call, "function") or object_at(call, "custom"))
    for name in ("functionCall", "function_call", "toolUse"):
        if call := object_at(block, name):
            yield _call(text_at(call, "id") or text_at(call, "toolUseId"), call)


def _call(id: str, call: Json, kind: str = "") -> StreamedCall:
    arguments = call.get("arguments") or call.get("input") or call.get("args") or {}
    return StreamedCall(id, text_at(call, "name") or kind, as_text(arguments))


def _result(id: str, name: str, content: Any, *, is_error: bool = False) -> ToolResult:
    if isinstance(content, list):
        content = "\n".join(filter(None, map(_text_of, content)))
    return ToolResult(StreamedCall(id, name, ""), "" if content is None else as_text(content), is_error)


def _text_of(block: Any) -> str:
    if at(block, "json"):
        return as_text(at(block, "json"))
    return text_at(block, "text") or text_at(block, "stdout") + text_at(block, "stderr")
