"""AG-UI: one run, which brings the messages of its request up to date, and ends with the job or at its questions."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from runstate.errors import ConfigError
from runstate.streams.sse_formats import ChatEncoder, ChatPart, Chunk, error_text, event

QUIET_SECONDS = 2  # after which a message that has not ended gives way to the next

Message = dict[str, Any]


class AgUiEncoder(ChatEncoder):
    """Only one message grows at a time, because assistant-ui garbles the others. Parallel calls wait for their turn."""

    needs = ("ends",)
    wants = ("reasoning", "tools")

    def __init__(self, request: object) -> None:
        """`request` is the client's `RunAgentInput`. Raises ConfigError."""
        super().__init__()
        if not isinstance(request, dict) or not _is_valid(request):
            raise ConfigError(
                "request: the format 'ag-ui' needs the decoded JSON body of the client's request, which has threadId, "
                f"runId and messages, not {request!r:.80}"
            )
        self._run = {"threadId": request["threadId"], "runId": request["runId"]}
        self._state = request["state"] if isinstance(request.get("state"), dict) else {}
        self._answered = [entry["interruptId"] for entry in request.get("resume") or ()]
        self._messages = _Messages(request["messages"], request["runId"])
        self._growing: ChatPart | None = None
        self._questions: dict[str, ChatPart] = {}

    def _apply(self, piece: Mapping[str, Any], job_id: str, now: float) -> None:
        if piece["part"] in self._answered and piece["part"] not in self._parts:
            # A request has no activities. The run that has ended at this question has sent those before it.
            for part in self._parts.values():
                if not part.is_native:
                    part.take()
        super()._apply(piece, job_id, now)
        if piece["kind"] == "question":
            self._questions[piece["part"]] = self._parts[piece["part"]]

    def _due_at(self, part: ChatPart) -> float:
        if not part.is_native:
            return part.due_at
        if self._growing is None or self._growing is part:
            return part.unsent_at
        return self._growing.changed_at + QUIET_SECONDS

    def _start(self, job_id: str) -> Iterator[str]:
        yield event({"type": "RUN_STARTED", **self._run})
        for part in self._parts.values():
            if part.is_native:
                self._messages.compare(part)

    def _update(self, now: float) -> Iterator[str]:
        questions = [part for part in self._questions.values() if part.text]
        yield from map(event, self._chunks(math.inf if questions else now))
        if questions and now < math.inf:  # a job that has failed keeps its questions for a retry
            self.has_ended = True
            yield from self._finish({"type": "interrupt", "interrupts": [_interrupt(part) for part in questions]})

    def _chunks(self, now: float) -> Iterator[Chunk]:
        if withdrawn := [part for part in self._unsent if part.is_native and part.is_withdrawn]:
            self._growing = None
            yield from self._messages.withdraw(withdrawn)
        for part in sorted(self._unsent, key=lambda each: each is not self._growing):
            if now >= self._due_at(part):
                del self._unsent[part]
                yield from self._native_chunks(part) if part.is_native else self._data_chunks(part)

    def _native_chunks(self, part: ChatPart) -> Iterator[Chunk]:
        if new := part.take():
            self._growing = part
            yield from self._messages.add(part, new)
        if part.has_ended and part is self._growing:
            self._growing = None
            yield from self._messages.close()

    def _data_chunks(self, part: ChatPart) -> Iterator[Chunk]:
        if part.take() is None or part.kind == "question":
            return
        if part.kind == "status":
            yield {"type": "STATE_SNAPSHOT", "snapshot": {**self._state, "status": part.as_data()}}
        else:
            activity = {"messageId": part.id, "activityType": part.kind, "content": part.as_data()}
            yield {"type": "ACTIVITY_SNAPSHOT", **activity}

    def _end(self, ending: Mapping[str, str]) -> Iterator[str]:
        if not self._has_started:
            yield event({"type": "RUN_STARTED", **self._run})
        if ending["state"] in ("succeeded", "cancelled"):
            yield from self._finish({"type": "success" if ending["state"] == "succeeded" else "cancelled"})
        else:
            yield from map(event, self._messages.close())
            code = ending.get("cause") or ending.get("reason") or ending["state"]
            yield event({"type": "RUN_ERROR", "message": error_text(ending), "code": code})

    def _finish(self, outcome: Chunk) -> Iterator[str]:
        yield from map(event, self._messages.close())
        yield event({"type": "RUN_FINISHED", **self._run, "outcome": outcome})


def _is_valid(request: Mapping[str, Any]) -> bool:
    """Check what the encoder reads, because a browser has sent it."""

    def are_objects(items: object, key: str) -> bool:
        return isinstance(items, list) and all(isinstance(one, dict) and isinstance(one.get(key), str) for one in items)

    return (
        are_objects([request], "threadId")
        and are_objects([request], "runId")
        and are_objects(request.get("resume") or [], "interruptId")
        and are_objects(request.get("messages"), "id")
        and all(are_objects(message.get("toolCalls") or [], "id") for message in request["messages"])
    )


def _interrupt(question: ChatPart) -> Chunk:
    data = json.loads(question.text)
    text = data.get("text") if isinstance(data, dict) else data
    message = text if isinstance(text, str) else question.text
    metadata = {"data": data, "jobId": question.first["jobId"], "queue": question.first["queue"]}
    return {"id": question.id, "reason": "confirmation", "message": message, "metadata": metadata}


class _Messages:
    """The messages that the client has, and the events that change them. Those after the user's last are the job's.

    A model call is one assistant message, with its tool calls. Its reasoning and each result are messages of their own.
    If a part continues after its message has ended, the rest is a further message, whose ID ends with `@` and a count.
    """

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
            result |= _metadata(text)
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
        metadata = _metadata(part.text)
        parent["toolCalls"] = [*_calls_of(parent), {"id": id, "type": "function", "function": function, **metadata}]
        yield {
            "type": "TOOL_CALL_START",
            "toolCallId": id,
            "toolCallName": function["name"],
            "parentMessageId": parent_id,
            **metadata,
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


def _metadata(text: str) -> Message:
    """Return the field that has the marks of a tool call or a result."""
    marks = {name: value for name, value in json.loads(text).items() if name in ("isError", "shortened")}
    return {"metadata": {"runstate": marks}} if marks else {}


def _calls_of(message: Message) -> list[Message]:
    return message.get("toolCalls") or []


def _answered_by(message: Message) -> str | None:
    """Return the ID of the call whose result a message is. A browser can send any value."""
    call_id = message.get("toolCallId")
    return call_id if isinstance(call_id, str) else None
