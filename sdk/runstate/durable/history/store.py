"""Read a job's history from the cluster, and append to it under the job's token.

The worker numbers its records, so it can resend them through an outage. They are written in that order, one request at
a time, and those that become ready meanwhile share the next one. A record from before the loss of the lease is still
offered afterwards, because the cluster may have been away. A later one is never sent, because it may be incomplete.
"""

from __future__ import annotations

import asyncio
import base64
import json
import logging
import time
import zlib
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any

from runstate._core.identity.keys import NAME_CHARACTERS
from runstate._core.runtime import clock, native
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.signals import Flag
from runstate._core.session.lease_renewer import FINISH_PAUSES
from runstate._core.session.retry import retry
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none, quote_segment
from runstate._core.values import payloads
from runstate._core.values.encoding import serialize
from runstate._core.work.job_context import JobContext
from runstate.durable.history import upcast
from runstate.durable.history.rules import FORMAT, HANDLER, STARTS, History, Kind, Record
from runstate.errors import InternalError, LeaseLostError, NonRetryableError, RunstateError, is_transient
from runstate.streams.job_streams import JobStream

RECORDS_MAX = 10_000  # these six are the cluster's limits
BYTES_MAX = 16 << 20
PART_CHARACTERS = 60_000
RECORDS_PER_REQUEST = 64
DISCARDS_PER_REQUEST = 256
QUESTION_BYTES_MAX = 32_768
CHARACTERS_PER_REQUEST = 4 * PART_CHARACTERS
SMALL_BODY_BYTES = 2048

Fields = Mapping[str, Any]
Companion = Callable[[], asyncio.Task[None] | None]  # starts a request that shares the log entry of a record

logger = logging.getLogger("runstate")


async def read_pages(space: Space, task_id: str, **query: Any) -> AsyncIterator[Fields]:
    """Yield the pages of a history. `query` has the parameters of the first."""
    while True:
        page = (await space.request("GET", f"/tasks/{quote_segment(task_id)}/steps", query=query)).body
        yield page
        if not page["more"]:
            return
        query |= {"afterRecord": page["nextRecord"], "afterMessage": page["nextMessage"]}


@dataclass
class _Write:
    """A record or part of one, or else numbers to discard. `done` is set with the error, if there is one.

    If the cluster has refused only this record, `refusal` is that error, and an empty note takes its number.
    `stream_parts` are reset after the discard.
    """

    record: dict[str, Any] | None = None
    discard: Sequence[int] = ()
    stream_parts: Sequence[str] = ()
    companion: Companion | None = None
    refusal: RunstateError | None = None
    done: Flag = field(default_factory=Flag)


class Store:
    """The history of one delivery. Its coroutines run on the private loop. Hold `lock` for everything else.

    Attributes:
        id: The history's ID, which retries of the job share.
        history: The records, including those that are still being written.
        origin: The format in which it began, and what it therefore lacks.
        imported: The numbers of the records that were appended before an import.
        inherited: In a fork, the number of the last record that is a copy of the original's. Otherwise 0.
        children: The endings of other jobs, by their IDs. An import changes the IDs, so it leaves none.
        is_resumed: Whether an earlier attempt has left records.
        last_loaded: The number of the last record of an earlier attempt, or 0.
        has_appended: Whether this attempt has added a record other than a note.
        has_start_note: Whether a note has the time of `started_at_ms`.
        version: The version under which the job runs.
        job_id: The ID that its handler sees.
        keep_ms: How long the content is kept after the job has succeeded, or None.
        dropped_writes: The number of writes that a read-only store has applied only to `history`.
        stream: The job's stream, or None. Each write takes its unsent pieces along, so no record precedes its text.
    """

    def __init__(
        self,
        job: JobContext,
        worker_version: int,
        keep_ms: int | None,
        *,
        build: str | None = None,
        read_only: bool = False,
    ) -> None:
        self.lock = native.Lock()
        self.id = ""
        self.history = History(build=build)
        self.origin = upcast.Origin()
        self.imported: set[int] = set()
        self.inherited = 0
        self.children: dict[str, list[Record]] = {}
        self.is_resumed = self.has_appended = False
        self.last_loaded = 0
        self.has_start_note = False
        self._started_at_ms = int(1000 * time.time())
        self.version, self.job_id = 1, ""
        self.keep_ms = keep_ms
        self.stream: JobStream | None = None
        self.dropped_writes, self._read_only = 0, read_only
        self._worker_version = worker_version
        self._job = job
        self._texts: dict[str, str] = {}  # the JSON of the values in the payload store, by their hashes
        self._has_large_result = False
        self._last_record = self._last_message = self._count = self._bytes = 0
        self._messages: dict[int, Fields] = {}  # those that are pending, or whose receipts may be replayed
        self._pending: dict[str, deque[int]] = {}  # by topic
        self._answers: dict[int, int] = {}  # the pending messages that name a wait, by its number
        self._writes: deque[_Write] = deque()
        self._stored_keep_ms: int | None = None
        self._failure: Exception | None = None

    # ------------------------------------------------------------------ reading

    async def load(self) -> None:
        """Read the whole history."""
        pages = await self._read()
        heads = list[tuple[Fields, list[str]]]()
        first = pages[0]
        self.id, self._last_record = first["historyId"], first["lastRecord"]
        self.last_loaded = self._last_record
        self._count, self._bytes = first["recordCount"], first["bytes"]
        self.is_resumed = self._count > 0
        self._stored_keep_ms = first.get("keepMs")
        self.inherited = first.get("inherited", 0)
        for row in (row for page in pages for row in page["records"] if "body" in row):
            if row["kind"] != "part":
                heads.append((row, [row["body"]]))
                if row["delivery"] <= first.get("importedDelivery", 0):
                    self.imported.add(row["number"])
            elif heads and row["number"] == heads[-1][0]["number"] + len(heads[-1][1]):
                heads[-1][1].append(row["body"])
        with self.lock:
            records = []
            for row, parts in heads:
                body = decode_body("".join(parts))
                if body is None or "forReaders" in body:  # without a body, its worker died between two parts
                    self._bytes -= sum(map(len, parts))
                    self._discard(range(row["number"], row["number"] + len(parts)))
                    continue
                records.append(_record(row, body, parts))
            records, self.origin = upcast.read(records, self.imported)
            for record in records:
                self._add(record)
            if start_notes := self.history.notes_in(HANDLER, "startedAt"):
                self.has_start_note = True
                self._started_at_ms = start_notes[0].body["startedAt"]
            elif heads:
                self._started_at_ms = round(1000 * datetime.fromisoformat(heads[0][0]["at"]).timestamp())

    def _add(self, record: Record) -> None:
        self.history.add(record)
        self._has_large_result |= _is_large_result(record.body)
        if "child" in record.body and record.number not in self.imported:
            self.children.setdefault(record.body["child"], []).append(record)

    def started_at_ms(self) -> int:
        """Return when the job began. The first call notes that, before any record that could depend on it.

        As a field of each call, it would be lost by a job that restarts before its first call, or whose failure
        discards all its calls.
        """
        if not self.has_start_note:
            self.append("note", HANDLER, {"startedAt": self._started_at_ms})
            self.has_start_note = True
        return self._started_at_ms

    async def poll(self, topics: Sequence[str]) -> tuple[float, float]:
        """Read new messages, unless a topic has one. Return the cluster's time and `clock.monotonic`, in seconds.

        Both are from before the read. Otherwise a slow read could time out a wait whose message came in time.
        """
        times = await self._job.delivery.space.cluster_time(), clock.monotonic()
        if not any(map(self._pending.get, topics)):
            await self._read(afterRecord=self._last_record, afterMessage=self._last_message)
        return times

    async def _read(self, **query: int) -> list[Fields]:
        delivery = self._job.delivery

        async def read() -> list[Fields]:
            fields = {"bodies": "true", **delivery.lease.body, **query}
            return [page async for page in read_pages(delivery.space, delivery.message["taskId"], **fields)]

        pages: list[Fields] = await self.retry(read)
        with self.lock:
            for message in (each for page in pages for each in page["messages"]):
                if message["number"] > self._last_message:  # two waits may have read at once
                    self._last_message = message["number"]
                    self._messages[message["number"]] = message
                    if message["state"] == "pending" and "step" in message:
                        self._answers[message["step"]] = message["number"]
                    elif message["state"] == "pending":
                        self._pending.setdefault(message["topic"], deque()).append(message["number"])
        return pages

    def has_message(self, waits: Mapping[int, Sequence[str]]) -> bool:
        """Return whether the last read has found a message for one of the waits, given their numbers and topics."""
        return any(number in self._answers or any(map(self._pending.get, topics)) for number, topics in waits.items())

    def next_message(self, wait: Record, topics: Sequence[str], sent_by: float) -> Fields | None:
        """Return the wait's answer, or else the topics' earliest message if that was sent in time."""
        if wait.number in self._answers:
            return self._messages[self._answers[wait.number]]
        earliest = min(filter(None, map(self._pending.get, topics)), key=lambda numbers: numbers[0], default=None)
        if earliest is None or datetime.fromisoformat(self._messages[earliest[0]]["at"]).timestamp() > sent_by:
            return None
        return self._messages[earliest[0]]

    def take_message(self, message: Fields) -> int:
        """Remove the result of `next_message`, and return its number. The caller appends its receipt."""
        return self._answers.pop(message["step"]) if "step" in message else self._pending[message["topic"]].popleft()

    @property
    def payload_store(self) -> str | None:
        return self._job.delivery.space.session.config.payload_store

    def needs_read(self, data: Any) -> bool:
        """Return whether data is a reference into the payload store that `value_of` does not know."""
        return payloads.is_reference(data) and data[payloads.MARKER]["sha256"] not in self._texts

    def remember(self, reference: Fields, text: str) -> None:
        self._texts[reference[payloads.MARKER]["sha256"]] = text

    def value_of(self, reference: Fields) -> Any:
        """Return a copy of a value that this attempt has read from the payload store, or has written to it."""
        return json.loads(self._texts[reference[payloads.MARKER]["sha256"]])

    def message_data(self) -> list[Any]:
        """Return the data of all messages that have been read."""
        return [message.get("data") for message in self._messages.values()]

    def message_of(self, receipt: Record) -> tuple[str, Any] | None:
        """Return the topic and a copy of the data that a wait received, or None."""
        message = self._messages[receipt.receives] if receipt.receives else None
        if message is not None and "stored" in receipt.body:
            return message["topic"], self.value_of(receipt.body["stored"])
        return None if message is None else (message["topic"], json.loads(json.dumps(message["data"])))

    # ------------------------------------------------------------------ writing

    async def update_keep_ms(self) -> None:
        """Store a `keep_ms` that a deploy has changed. Every append does so too, but a replay may need none."""
        if self._last_record and self._stored_keep_ms != self.keep_ms:
            await self._write([_Write()])

    def require_room(self, records: int = 2, characters: int = 1_000) -> None:
        """Raise NonRetryableError unless the history can take more. The defaults are what any call needs."""
        if not self._fits(records, characters):
            raise self.full_error(f"needs {characters} more")

    def full_error(self, need: str) -> NonRetryableError:
        """Return the error of a full history. `need` ends a sentence on what it has."""
        return _full_error(f"it has {self._count} records of {self._bytes} bytes, and {need}", self._store_advice())

    def _store_advice(self) -> str:
        """Return a sentence on the payload store, if that would have saved room."""
        if not self._has_large_result or self.payload_store is not None:
            return ""
        return f" To keep results over 64 KiB out of a history, set a payload store with {payloads.SETTING}."

    def has_room_for(self, body: Fields) -> bool:
        return self.has_room(len(_encode(body)))

    def has_room(self, characters: int) -> bool:
        return self._fits(-(-characters // PART_CHARACTERS), characters)

    def _fits(self, records: int, characters: int) -> bool:
        return self._count + records <= RECORDS_MAX and self._bytes + characters <= BYTES_MAX

    @property
    def has_written(self) -> bool:
        """Whether this attempt has added a record, even if only a note."""
        return self._last_record > self.last_loaded

    @property
    def is_half_full(self) -> bool:
        """Whether the rest of the history is reserved for the records that a job cannot do without."""
        return 2 * self._count > RECORDS_MAX or 2 * self._bytes > BYTES_MAX

    def append(
        self, kind: Kind, parent: int, body: Fields, name: str = "", companion: Companion | None = None, **fields: Any
    ) -> tuple[Record, Flag]:
        """Add a record, and return it with the flag of its write and its companion. Raises NonRetryableError."""
        body = {**body, "beganIn": self.origin.format}  # every record repeats it, or a discard could lose it
        if "key" in body:  # likewise
            facts = drop_none(
                job=self.job_id,
                version=self.version if self.version > 1 else None,
                worker=None if self._worker_version == self.version else self._worker_version,
                build=self.history.build,
            )
            body = {**body, **facts}
        text = _encode(body)
        parts = [text[at : at + PART_CHARACTERS] for at in range(0, len(text), PART_CHARACTERS)]
        size = len(text) + (len(serialize(fields["question"])) if "question" in fields else 0)
        self._has_large_result |= _is_large_result(body)
        self.require_room(len(parts), size)
        fields["name"] = name[:NAME_CHARACTERS] or None
        head = drop_none(number=self._last_record + 1, kind=kind, parent=parent or None, body=parts[0], **fields)
        rest = [{"number": head["number"] + at, "kind": "part", "body": part} for at, part in enumerate(parts) if at]
        self._last_record += len(parts)
        self.has_appended |= kind != "note"
        self._count = self._count + len(parts)
        self._bytes = self._bytes + size
        self._add(record := _record(head, body, parts))
        return record, self._enqueue([_Write(head, companion=companion), *map(_Write, rest)])

    def append_for_readers(self, kind: Kind, parent: int, body: Fields, name: str, **fields: Any) -> None:
        """Add a record that no replay gets, because the next attempt discards it. A full history does without it."""
        with suppress(NonRetryableError):
            record, _ = self.append(kind, parent, {**body, "forReaders": True}, name, **fields)
            self.history.discard([record])

    def discard(self, records: Sequence[Record]) -> Flag:
        """Remove records, and return the flag of the write."""
        self.history.discard(records)
        for note in (each for each in records if "child" in each.body and each.number not in self.imported):
            self.children[note.body["child"]].remove(note)
        self._bytes -= sum(each.size for each in records)
        numbers = [each.number + at for each in records for at in range(each.continuations + 1)]
        return self._discard(numbers, [each.body["streamPart"] for each in records if "streamPart" in each.body])

    def discard_tails(self, records: Sequence[Record]) -> Flag:
        """Like `discard`, for calls that will run again. The waits for jobs after them may depend on their outcomes."""
        self.discard(records)
        for routine in sorted({each.parent for each in records}):
            first = min(each.place for each in records if each.parent == routine)
            later = (each for each in self.history.valid_in(routine) if each.place > first)
            if numbers := [each.number for each in later if each.kind == "note" and each.takes_turn]:
                with suppress(NonRetryableError):  # a full history fails at its next call
                    self.append("note", routine, {"voids": numbers})
        return self.flush()

    def _discard(self, numbers: Sequence[int], stream_parts: Sequence[str] = ()) -> Flag:
        """The newest go first, so that a crash in between leaves no record without its predecessors."""
        self._count -= len(numbers)
        order = sorted(numbers, reverse=True)
        size = DISCARDS_PER_REQUEST
        writes = [_Write(discard=order[at : at + size]) for at in range(0, len(order), size)]
        if stream_parts:
            writes[-1].stream_parts = stream_parts
        return self._enqueue(writes)

    def flush(self) -> Flag:
        """Return a flag that is set once all writes so far have ended."""
        return self._enqueue([])

    async def send_pieces(self) -> None:
        """Send the stream's unsent pieces without a record. The caller retries."""
        if self.stream is not None and self.stream.outbox.has_unsent:
            await self._post({}, lambda send: send())

    def drop_writes(self) -> None:
        """Write no further records."""
        self._read_only = True

    def _enqueue(self, writes: Sequence[_Write]) -> Flag:
        if self._read_only:
            self.dropped_writes = self.dropped_writes + len(writes)
            writes = ()
        if writes and (lease := self._job.delivery.lease).is_lost:
            (refused := Flag()).set(lease.lost_error())
            return refused
        if writes and not self._writes:
            private_loop().post(lambda: private_loop().spawn(self._write_all()))
        self._writes.extend(writes)
        if self._writes:
            return self._writes[-1].done
        (done := Flag()).set(self._failure)
        return done

    async def _write_all(self) -> None:
        more = True
        while more:
            with self.lock:
                batch = self._next_batch()
            companions = [task for each in batch if each.companion and (task := each.companion())]
            try:
                if self._failure is None:  # otherwise the numbers have a gap
                    await self._write(batch)
            except Exception as error:
                is_full = isinstance(error, RunstateError) and error.details.get("historyFull")
                self._failure = _full_error(str(error), self._store_advice()) if is_full else error
            if companions:
                await asyncio.wait(companions)
            with self.lock:
                for each in batch:
                    self._writes.popleft().done.set(each.refusal or self._failure)
                more = bool(self._writes)

    def _next_batch(self) -> list[_Write]:
        batch = list[_Write]()
        size = 0
        for write in self._writes:
            size += CHARACTERS_PER_REQUEST if write.record is None else len(write.record["body"])
            size += QUESTION_BYTES_MAX if write.record and "question" in write.record else 0
            if len(batch) == RECORDS_PER_REQUEST or size > CHARACTERS_PER_REQUEST:
                break
            batch.append(write)
        return batch

    async def _write(self, batch: Sequence[_Write]) -> None:
        records = [each.record for each in batch if each.record]
        changes = {"records": records} if records else {"discard": batch[0].discard}
        is_change = bool(records or batch[0].discard)
        try:
            await self._post(changes, partial(self.retry, may_be_late=is_change))
        except RunstateError as error:
            refused = [each for each in batch if each.record and _is_refused(each.record, error)]
            if not refused:
                raise
            # The history must still get the results that follow. Empty notes fill the gaps.
            for each in refused:
                each.record = {"number": (each.record or {})["number"], "kind": "note", "body": _encode({})}
                each.refusal = error
            await self._write(batch)
        if self.stream is not None:
            for key in batch[0].stream_parts:  # only now, or a crash could leave a record without its text
                self.stream.reset_call(key)

    async def _post(self, changes: Fields, with_retries: Callable[[Callable[[], Any]], Awaitable[Any]]) -> None:
        """Send changes to the history with the stream's pieces. If those are too many, the first go ahead alone."""
        delivery = self._job.delivery
        post = partial(delivery.space.request, "POST", f"/messages/{delivery.message['id']}/steps")
        body = {**delivery.lease.body, "format": FORMAT, **drop_none(keepMs=self.keep_ms)}
        if self.stream is None:
            await with_retries(partial(post, {**body, **changes}))
            return
        is_last = False
        while not is_last:
            pieces, is_last = self.stream.outbox.next_write()
            reply = await with_retries(partial(post, {**body, **(changes if is_last else {}), "stream": pieces}))
            self.stream.outbox.confirm(pieces, reply.body["stream"])

    async def retry(self, send: Any, *, may_be_late: bool = False) -> Any:
        """Send a request, and retry it through an outage while the lease is valid, or longer with `may_be_late`."""
        lease = self._job.delivery.lease

        async def attempt() -> Any:
            if not (may_be_late and lease.offers_results):
                lease.raise_if_lost()
            return await send()

        def can_retry(error: RunstateError) -> bool:
            is_full = error.details.get("spaceFull") or error.details.get("historyFull")
            # A check has no lease whose expiry would end the retries.
            return is_transient(error) and not (is_full or self._read_only or isinstance(error, InternalError))

        def warn(error: RunstateError) -> None:
            logger.warning("failed to reach the history of %s, retrying: %s", lease.label, error)

        try:
            return await retry(attempt, can_retry, FINISH_PAUSES, on_retry=warn)
        except LeaseLostError as error:
            lease.lose(error)
            raise


def _is_refused(record: Fields, error: RunstateError) -> bool:
    """A full space takes no new work, and a wait that has just been answered cannot end in any other way."""
    if error.details.get("spaceFull"):
        return record["kind"] in STARTS
    return bool(record["number"] == error.details.get("missedAnswer"))


def _record(row: Fields, body: Fields, parts: Sequence[str]) -> Record:
    optional = {name: row[name] for name in ("name", "failed", "ends", "receives", "generation", "at") if name in row}
    size = sum(map(len, parts))
    parent = row.get("parent", 0)
    return Record(row["number"], row["kind"], parent, body, continuations=len(parts) - 1, size=size, **optional)


def _encode(body: Fields) -> str:
    data = json.dumps(body, separators=(",", ":")).encode()
    # Most bodies are small, and setting up the default buffers would take longer than compressing them.
    is_small = len(data) <= SMALL_BODY_BYTES
    compressor = zlib.compressobj(wbits=12, memLevel=4) if is_small else zlib.compressobj()
    return base64.b64encode(compressor.compress(data) + compressor.flush()).decode()


def decode_body(text: str) -> Fields | None:
    """Return a body, or None if its last parts are missing."""
    stream = zlib.decompressobj()
    data = stream.decompress(base64.b64decode(text))
    return json.loads(data) if stream.eof else None


def _is_large_result(body: Fields) -> bool:
    return len(body.get("value", "")) > payloads.INLINE_BYTES


def _full_error(cause: str, advice: str) -> NonRetryableError:
    return NonRetryableError(
        f"the job's history is full: {cause}. The limits are {RECORDS_MAX} records and 16 MiB. Model responses count "
        "too, also inside a finished step, unless a `once` function or another job makes the call. Return references "
        f"to large data from steps, or split the work into several jobs.{advice}"
    )
