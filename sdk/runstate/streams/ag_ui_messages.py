"""The messages that an AG-UI client has, and the events that change them.

A model call is one assistant message, with its tool calls. Its reasoning and each result are messages of their own. If
a part continues after its message has ended, the rest is a further message, whose ID ends with `@` and a count.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from runstate.streams.chat_formats import ChatPart, Chunk

Message = dict[str, Any]


class Messages:
    """The messages after the last one of the user are those of the job."""

    def __init__(self, messages: list[Message], run_id: str) -> None:
        turn = max((at + 1 for at, message in enumerate(messages) if message.get("role") == "user"), default=0)
        self._earlier = messages[:turn]
        self._earlier_calls = {call["id"] for each in self._earlier for call in _calls_of(each)}
        self._own: dict[str, Message] = {}
        self._by_part: dict[str, dict[str, Message]] = {}  # the same messages
        for message in messages[turn:]:
            self._put(dict(message))
        self._had_calls = {call["id"] for each in self._own.values() for call in _calls_of(each)}
        self._had_results = {_answered_by(each) for each in self._own.values()}
        self._call_ids: dict[str, str] = {}  # by the IDs of the parts of tool calls and results
        self._open: tuple[ChatPart, Message] | None = None
        self._run_id = run_id
        self._snapshots = 0

    def compare(self, part: ChatPart) -> None:
        """Note how much of a part the request had."""
        if part.kind in ("model", "reasoning"):
            had = "".join(str(message.get("content") or "") for message in self._holding(part))
            part.sent = len(had)
            part.is_withdrawn = not part.text.startswith(had)
            return
        if (text := part.text or part.first["text"]) == "":
            return
        has_it = self._call_id(part, text) in (self._had_calls if part.kind == "tool" else self._had_results)
        part.sent = len(text) if has_it else 0
        part.is_withdrawn = has_it and not part.text

    def add(self, part: ChatPart, text: str) -> Iterator[Chunk]:
        """Yield the events for the new text of a part."""
        if self._open is not None and self._open[0] is not part:
            yield from self.close()
        if part.kind == "tool":
            yield from self._add_call(part)
        elif part.kind == "tool-result":
            result = {"toolCallId": self._call_id(part, text), "role": "tool", "content": json.loads(text)["result"]}
            self._put({"id": part.id, **result})
            yield {"type": "TOOL_CALL_RESULT", "messageId": part.id, **result}
        else:
            yield from self._add_text(part, text)

    def close(self) -> Iterator[Chunk]:
        """End the message that is growing, if any."""
        if self._open is None:
            return
        _, message = self._open
        self._open = None
        for type in (
            ("REASONING_MESSAGE_END", "REASONING_END") if message["role"] == "reasoning" else ("TEXT_MESSAGE_END",)
        ):
            yield {"type": type, "messageId": message["id"]}

    def withdraw(self, parts: Sequence[ChatPart]) -> Iterator[Chunk]:
        """Take parts back. Only a snapshot does that."""
        yield from self.close()
        self._remove(parts)
        for part in parts:
            part.sent = 0
            part.is_withdrawn = False
        # assistant-ui restores its latest message after a snapshot, and moves the last reasoning into the next message.
        # Two empty messages leave it nothing to restore.
        self._snapshots += 1
        for id in (f"{self._run_id}.{self._snapshots}.{name}" for name in "ab"):
            yield {"type": "TEXT_MESSAGE_START", "messageId": id, "role": "assistant"}
            yield {"type": "TEXT_MESSAGE_END", "messageId": id}
        yield {"type": "MESSAGES_SNAPSHOT", "messages": [*self._earlier, *self._own.values()]}

    def _add_text(self, part: ChatPart, text: str) -> Iterator[Chunk]:
        kind = "REASONING" if part.kind == "reasoning" else "TEXT"
        if self._open is None:
            count = len(self._holding(part))
            id = f"{part.id}@{count}" if count else part.id
            role = "reasoning" if part.kind == "reasoning" else "assistant"
            self._open = part, self._put({"id": id, "role": role, "content": ""})
            if part.kind == "reasoning":
                yield {"type": "REASONING_START", "messageId": id}
            yield {"type": f"{kind}_MESSAGE_START", "messageId": id, "role": role}
        _, message = self._open
        message["content"] += text
        yield {"type": f"{kind}_MESSAGE_CONTENT", "messageId": message["id"], "delta": text}

    def _add_call(self, part: ChatPart) -> Iterator[Chunk]:
        id = self._call_id(part, part.text)
        function = {"name": part.first["name"], "arguments": json.loads(part.text)["arguments"]}
        parent_id = part.id.rpartition(".")[0]
        parent = self._own.get(parent_id) or self._put({"id": parent_id, "role": "assistant"})
        parent["toolCalls"] = [*_calls_of(parent), {"id": id, "type": "function", "function": function}]
        yield {
            "type": "TOOL_CALL_START",
            "toolCallId": id,
            "toolCallName": function["name"],
            "parentMessageId": parent_id,
        }
        yield {"type": "TOOL_CALL_ARGS", "toolCallId": id, "delta": function["arguments"]}
        yield {"type": "TOOL_CALL_END", "toolCallId": id}

    def _call_id(self, part: ChatPart, text: str) -> str:
        """Some servers use the same IDs in every turn, and clients would then change the card of an earlier one."""
        id: str = json.loads(text)["id"]
        self._call_ids[part.id] = part.id.removesuffix(".result") if id in self._earlier_calls else id
        return self._call_ids[part.id]

    def _holding(self, part: ChatPart) -> list[Message]:
        return [message for id, message in self._by_part.get(part.id, {}).items() if id in self._own]

    def _put(self, message: Message) -> Message:
        id = message["id"]
        self._own[id] = message
        self._by_part.setdefault(id.partition("@")[0], {})[id] = message
        return message

    def _remove(self, parts: Sequence[ChatPart]) -> None:
        calls = {self._call_ids.get(part.id) for part in parts if part.kind == "tool"}
        answered = {self._call_ids[part.id] for part in parts if part.id in self._call_ids}
        for message in list(self._own.values()):
            if calls and "toolCalls" in message:
                message["toolCalls"] = [call for call in _calls_of(message) if call["id"] not in calls]
            elif _answered_by(message) in answered:
                del self._own[message["id"]]
        for message in (each for part in parts for each in self._holding(part)):
            message["content"] = ""  # clients keep the reasoning that a snapshot omits


def _calls_of(message: Message) -> list[Message]:
    return message.get("toolCalls") or []


def _answered_by(message: Message) -> str | None:
    """Return the ID of the call whose result a message is. A browser can send any value."""
    call_id = message.get("toolCallId")
    return call_id if isinstance(call_id, str) else None
