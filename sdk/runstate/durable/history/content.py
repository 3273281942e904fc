"""Decode what a history says about its model calls, steps and waits, for `Job.steps` and `runstate explain`.

Whoever held a job's lease chose its bodies, so they may have any form, and may expand a thousandfold.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from runstate._core.values import payloads
from runstate.errors import ConfigError, RunstateError, UnavailableError

RECORD_BYTES_MAX = 16 << 20  # after decompression
TOTAL_BYTES_MAX = 256 << 20

Fields = Mapping[str, Any]


class _TooLargeError(Exception):
    pass


def shorten(text: str, limit: int) -> str:
    """Return at most `limit` characters of a text, and mark a cut."""
    return text if len(text) <= limit else f"{text[:limit]}…"


def read_contents(
    records: Sequence[Fields], messages: Sequence[Fields], payload_store: str | None = None, *, strict: bool = False
) -> dict[int, dict[str, Any]]:
    """Return the content of each model call, step and wait that still has any, by its number.

    The arguments are the rows of a history with its bodies. A content has those of the fields of `StepContent` that are
    set, with their JSON names. The newest come first, because they matter most if the total is too large. With
    `strict`, a failure of the payload store is raised.
    """
    live = {row["number"]: row for row in records if "body" in row}
    outcomes = {row["ends"]: row for row in live.values() if "ends" in row}
    reader, sent = _Reader(live, payload_store, strict=strict), {message["number"]: message for message in messages}
    contents = {}
    for number, row in reversed(live.items()):
        try:
            if row["kind"] == "model":
                contents[number] = _of_response(reader.body(row), is_failure=bool(row.get("failed")))
            elif row["kind"] == "step":
                outcome = outcomes.get(number)
                ending = reader.body(outcome) if outcome else {}
                contents[number] = _of_step(reader.body(row), ending)
                if "stored" in ending:
                    contents[number] |= reader.stored(ending["stored"])
            elif row["kind"] == "wait":
                message = sent.get(outcomes.get(number, {}).get("receives"))
                contents[number] = _of_message(message, reader) if message else {}
                if "question" in row:
                    contents[number]["question"] = row["question"]
        except _TooLargeError as error:
            contents[number] = {"omitted": str(error)}
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError, zlib.error):
            contents[number] = {"omitted": "its record is incomplete or has an unknown form"}
    return contents


def read_bodies(records: Sequence[Fields], kinds: Sequence[str]) -> list[Fields]:
    """Return the bodies of the records of some kinds, except those that are incomplete or too large."""
    live = {row["number"]: row for row in records if "body" in row}
    reader = _Reader(live, None, strict=False)
    bodies = []
    for row in (each for each in live.values() if each["kind"] in kinds):
        with suppress(_TooLargeError, ValueError, RecursionError, zlib.error):
            bodies.append(reader.body(row))
    return [body for body in bodies if isinstance(body, dict)]


class _Reader:
    def __init__(self, rows: Mapping[int, Fields], payload_store: str | None, *, strict: bool) -> None:
        self._payload_store = payload_store
        self._is_strict = strict
        self._store_failure: str | None = None  # each further read would take as long to fail
        self._rows = rows
        self._left = TOTAL_BYTES_MAX

    def body(self, head: Fields) -> Fields:
        parts = [head["body"]]
        while (part := self._rows.get(head["number"] + len(parts), {})).get("kind") == "part":
            parts.append(part["body"])
        limit = max(min(RECORD_BYTES_MAX, self._left), 0)
        data = zlib.decompressobj().decompress(base64.b64decode("".join(parts)), limit + 1)
        self._left -= len(data)
        if len(data) > RECORD_BYTES_MAX:
            raise _TooLargeError(f"it is larger than {RECORD_BYTES_MAX >> 20} MiB")
        if len(data) > limit:
            raise _TooLargeError(f"with the later records, it is larger than {TOTAL_BYTES_MAX >> 20} MiB")
        body: Fields = json.loads(data)
        return body

    def stored(self, reference: Fields) -> dict[str, Any]:
        """Return the `result` that is in the payload store, or why it is `omitted`."""
        if not payloads.is_reference(reference):
            raise ValueError("not a reference")
        size = reference[payloads.MARKER]["bytes"]
        if size > min(RECORD_BYTES_MAX, self._left):
            return {"omitted": f"its {size} bytes in the payload store are too many to show"}
        if self._store_failure is not None:
            return {"omitted": self._store_failure}
        self._left -= max(size, 0)
        try:
            return {"result": payloads.unpack(self._payload_store, reference)}
        except RunstateError as error:
            if self._is_strict:
                raise
            if self._payload_store is not None and isinstance(error, (ConfigError, UnavailableError)):
                self._store_failure = error.message
            return {"omitted": error.message}


def _of_message(message: Fields, reader: _Reader) -> dict[str, Any]:
    reference = payloads.reference_in_message(message.get("data"))
    return {"topic": message["topic"], **(reader.stored(reference) if reference else {"result": message.get("data")})}


def _of_response(body: Fields, *, is_failure: bool) -> dict[str, Any]:
    content, summary = dict[str, Any](), body.get("summary")
    if summary:
        calls = [{"name": str(call["name"]), "arguments": str(call["arguments"])} for call in summary["calls"]]
        content |= {"text": str(summary["text"]), "toolCalls": calls}
    if body.get("content") and (is_failure or not summary or summary.get("shortened")):
        content["response"] = body["content"].encode("latin-1").decode(errors="replace")
    if is_failure:
        content["error"] = failure_text(body)
    return content


def _of_step(start: Fields, outcome: Fields) -> dict[str, Any]:
    content: dict[str, Any] = {"arguments": str(start["arguments"])} if "arguments" in start else {}
    if "error" in outcome:
        content["error"] = failure_text(outcome)
    elif "value" in outcome:
        content["result"] = json.loads(outcome["value"])
    return content


def failure_text(body: Fields) -> str:
    """Return why a step or a model call failed, given the body that either SDK has recorded."""
    if "error" in body:
        return _error_text(body["error"])
    if 200 <= body["status"] < 300:
        return f"status {body['status']}, but the reply has an error or ends early"
    return f"status {body['status']}"


def _error_text(error: Fields | str) -> str:
    if isinstance(error, str):  # JavaScript can throw any value
        return error
    if "text" in error:
        return ": ".join(filter(None, (error["classes"][0][1], error["text"])))
    cause = f" (caused by {_error_text(error['cause'])})" if "cause" in error else ""
    return ": ".join(filter(None, (error["name"], error["message"]))) + cause
