"""Find the reasoning that a response shows to people. Signatures and encrypted blocks are in other fields.

Each reader takes a whole response or one event of a stream, and accepts any JSON. It yields each text with whether that
is a delta. The last event of some streams repeats all deltas in whole blocks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from runstate.llm.formats.fields import Json, at, count_at, object_at, objects_at, text_at
from runstate.llm.usage import Api

SEPARATOR = "\n\n"


def reasoning_in(api: Api, event: Json, *, is_first: bool) -> str:
    """Return what an event adds to the reasoning of its first choice. `is_first` says that there was none before."""
    read = _READERS.get(api)
    found = [] if read is None else [(text, is_delta) for text, is_delta in read(event) if text]
    deltas = "".join(text for text, is_delta in found if is_delta)
    return deltas or (SEPARATOR.join(text for text, _ in found) if is_first else "")


def _read_chat(event: Json) -> Iterator[tuple[str, bool]]:
    for choice in objects_at(event, "choices"):
        for field in ("delta", "message") if count_at(choice, "index") == 0 else ():
            message = object_at(choice, field)
            yield text_at(message, "reasoning_content") or text_at(message, "reasoning"), field == "delta"
            for block in objects_at(message, "content"):  # Mistral
                yield "".join(text_at(part, "text") for part in objects_at(block, "thinking")), field == "delta"


def _read_responses(event: Json) -> Iterator[tuple[str, bool]]:
    kind = text_at(event, "type")
    if kind in ("response.reasoning_summary_text.delta", "response.reasoning_text.delta"):
        yield text_at(event, "delta"), True
    elif kind == "response.reasoning_summary_part.added" and count_at(event, "summary_index"):
        yield SEPARATOR, True
    elif event.get("object") != "response.compaction":
        for item in objects_at(event, "output") or objects_at(event, "response", "output"):
            if item.get("type") == "reasoning":
                for part in objects_at(item, "summary") or objects_at(item, "content"):
                    yield text_at(part, "text"), False


def _read_messages(event: Json) -> Iterator[tuple[str, bool]]:
    for block in objects_at(event, "content") or objects_at(event, "message", "content"):
        yield text_at(block, "thinking"), False
    yield text_at(event, "content_block", "thinking") or text_at(event, "delta", "thinking"), True


def _read_gemini(event: Json) -> Iterator[tuple[str, bool]]:
    for candidate in objects_at(event, "candidates"):
        for part in objects_at(candidate, "content", "parts") if count_at(candidate, "index") == 0 else ():
            if part.get("thought"):
                yield text_at(part, "text"), True


def _read_interactions(event: Json) -> Iterator[tuple[str, bool]]:
    for step in objects_at(event, "steps") or objects_at(event, "outputs") or [object_at(event, "step")]:
        for part in objects_at(step, "summary") if step.get("type") == "thought" else ():
            yield text_at(part, "text"), "step" in event
    if at(event, "delta", "type") == "thought_summary":
        yield text_at(event, "delta", "content", "text"), True


def _read_converse(event: Json) -> Iterator[tuple[str, bool]]:
    for block in objects_at(event, "output", "message", "content"):
        yield text_at(block, "reasoningContent", "reasoningText", "text"), False
    yield text_at(event, "delta", "reasoningContent", "text"), True


_READERS: dict[Api, Callable[[Json], Iterator[tuple[str, bool]]]] = {
    "chat": _read_chat,
    "responses": _read_responses,
    "messages": _read_messages,
    "gemini": _read_gemini,
    "interactions": _read_interactions,
    "converse": _read_converse,
}
