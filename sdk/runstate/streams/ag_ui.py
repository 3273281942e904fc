"""AG-UI: one run, which brings the messages of its request up to date, and ends with the job or at its questions."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from typing import Any

from runstate.errors import ConfigError
from runstate.streams.ag_ui_messages import Messages
from runstate.streams.chat_formats import ChatEncoder, ChatPart, Chunk
from runstate.streams.sse_formats import error_text, event

QUIET_SECONDS = 2  # after which a message that has not ended gives way to the next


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
        self._messages = Messages(request["messages"], request["runId"])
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
