"""Hold the pieces of one delivery until the cluster has them, and send those of all deliveries in one write.

A piece reaches the cluster with the next batch, or with the job's next record if that is sooner. Pieces are numbered,
so both may carry the same one. No record therefore waits for a batch, and a batch that fails loses nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from runstate._core.runtime import native
from runstate._core.runtime.loop import private_loop
from runstate._core.runtime.reporting import report_once
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.work.job_context import Delivery
from runstate.errors import RunstateError, is_transient

STREAM_CHARACTERS_MAX = 4 << 20  # these four are the cluster's limits
WRITE_CHARACTERS_MAX = 65_536
PIECES_MAX = 256
WRITES_MAX = 512
PIECE_CHARACTERS = 16_384
BATCH_CHARACTERS = 100_000  # after which a batch takes no further write
FIELD_CHARACTERS = 100  # what a write or a piece adds to its strings
BATCH_SECONDS = 0.1
BATCH_SECONDS_MAX = 3.2  # after failures
JSON_KINDS = ("tool", "tool-result")  # whose text is short and stays in one piece, so that a reader can decode it
DETAIL_KINDS = ("reasoning", *JSON_KINDS)  # which the cluster drops before it drops text

Write = Mapping[str, Any]  # as the HTTP API takes it

logger = logging.getLogger("runstate")


class PartId(NamedTuple):
    """What the pieces of a part share. `key` is unique in the job. The step is that around a model call."""

    key: str
    kind: str = "model"
    name: str | None = None
    step: str | None = None
    step_number: int | None = None


@dataclass
class _Draft:
    """A piece that has no number yet, so that it can still grow."""

    part: PartId
    reset: bool
    end: bool = False
    texts: list[str] = field(default_factory=list)


class Outbox:
    """The pieces of one delivery that the cluster has not confirmed. It is thread-safe."""

    def __init__(self, delivery: Delivery, keep_ms: int | None) -> None:
        self.delivery = delivery
        self._keep_ms = keep_ms
        self._lock = native.Lock()
        self._drafts: list[_Draft] = []
        self._latest: dict[PartId, _Draft] = {}
        self._numbered: deque[dict[str, Any]] = deque()
        self._first = 1  # the number of the first of those
        self._characters = 0
        self._detail_characters = 0
        self._must_open = False
        self._is_scheduled = False

    @property
    def has_unsent(self) -> bool:
        with self._lock:
            return bool(self._drafts or self._numbered or self._must_open)

    def open(self) -> None:
        """Write even if no piece follows. That creates the stream, and shows the job's open questions."""
        with self._lock:
            self._must_open = True
            self._schedule()

    def add(self, part: PartId, text: str, *, reset: bool = False, end: bool = False) -> None:
        """Add text to a part. Beyond the stream's limit it is dropped, because the cluster then adds its marker."""
        with self._lock:
            if self._characters > STREAM_CHARACTERS_MAX:
                return
            if part.kind not in DETAIL_KINDS:
                self._characters += len(text)
            elif self._detail_characters <= STREAM_CHARACTERS_MAX or reset:
                self._detail_characters += len(text)
            else:
                return
            draft = self._latest.get(part)
            if reset or draft is None:
                draft = _Draft(part, reset)
                self._latest[part] = draft
                self._drafts.append(draft)
            draft.texts.append(text)
            draft.end = end
            self._schedule()

    def next_write(self) -> tuple[Write, bool]:
        """Return the oldest pieces that fit into one write, and whether they are all."""
        with self._lock:
            self._is_scheduled = False
            self._number_drafts()
            pieces = list[dict[str, Any]]()
            characters = 0
            for piece in self._numbered:
                characters += _size_of(piece)
                if len(pieces) == PIECES_MAX or characters > WRITE_CHARACTERS_MAX:
                    break
                pieces.append(piece)
            write = drop_none(first=self._first, pieces=pieces, keepMs=self._keep_ms)
            return write, len(pieces) == len(self._numbered)

    def confirm(self, write: Write, outcome: str) -> None:
        """Drop the pieces of a write that the cluster has answered. If the stream is full, drop all later ones too."""
        if outcome == "stale":  # the history's next write finds that too, and ends the attempt
            return
        with self._lock:
            self._must_open = False
            while self._numbered and self._first < write["first"] + len(write["pieces"]):
                self._numbered.popleft()
                self._first += 1
            if outcome != "full":
                return
            self._characters = STREAM_CHARACTERS_MAX + 1
            self._number_drafts()
            self._numbered.clear()
        task_id = self.delivery.message["taskId"]
        report_once(
            f"the stream of job {task_id} has reached its limit of 4 MiB. The job goes on, and readers get a marker "
            "instead of further text. Omit stream=True from the queues that nobody reads.",
            ("full stream", self.delivery.space.session.id, task_id),
        )

    def _number_drafts(self) -> None:
        for draft in self._drafts:
            self._numbered += _pieces_of(draft)
        self._drafts.clear()
        self._latest.clear()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            private_loop().post(partial(_Sender.add, self))


class _Sender:
    """Sends the batches of one client and space, for as long as there are pieces. For the private loop only."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._waiting: dict[Outbox, None] = {}

    @staticmethod
    def add(outbox: Outbox) -> None:
        """Include an outbox in the next batch. After a silence, that is sent at once."""
        space = outbox.delivery.space.pin()
        key = (space.leases, space.id)
        if key not in _senders:
            _senders[key] = _Sender(space)
            Context().run(private_loop().spawn_daemon, _senders[key]._run())  # without the caller's job
        _senders[key]._waiting[outbox] = None

    async def _run(self) -> None:
        try:
            await self._send_periodically()
        finally:
            del _senders[self._space.leases, self._space.id]

    async def _send_periodically(self) -> None:
        time = asyncio.get_running_loop().time
        seconds = BATCH_SECONDS
        while self._waiting:
            began = time()
            outboxes = deque(self._waiting)
            self._waiting.clear()
            try:
                while outboxes:
                    await self._send_batch(outboxes)
                seconds = BATCH_SECONDS
            except RunstateError as error:
                _report_failure(error)
                self._waiting.update(dict.fromkeys(outboxes))
                seconds = min(2 * seconds, BATCH_SECONDS_MAX)
            await asyncio.sleep(began + seconds - time())

    async def _send_batch(self, outboxes: deque[Outbox]) -> None:
        """Send the pieces of the first outboxes, and remove those whose writes the cluster has answered."""
        batch: list[tuple[Outbox, Write, bool]] = []
        characters = 0
        while outboxes and len(batch) < WRITES_MAX and characters < BATCH_CHARACTERS:
            outbox = outboxes.popleft()
            lease = outbox.delivery.lease
            if not (lease.ended or lease.is_lost):
                write, is_all = outbox.next_write()
                if outbox.has_unsent:
                    batch.append((outbox, write, is_all))
                    characters += FIELD_CHARACTERS + sum(map(_size_of, write["pieces"]))
        if not batch:
            return
        outboxes.extendleft(outbox for outbox, _, _ in reversed(batch))
        body = {"writes": [_fenced(outbox.delivery, write) for outbox, write, _ in batch]}
        reply = await self._space.request("POST", "/streams/append", body, busy_until=0.0)
        for (outbox, write, is_all), outcome in zip(batch, reply.body["outcomes"], strict=False):
            outboxes.popleft()
            outbox.confirm(write, outcome)
            if outcome == "written" and not is_all:
                self._waiting[outbox] = None


_senders: dict[tuple[object, str], _Sender] = {}


def _pieces_of(draft: _Draft) -> list[dict[str, Any]]:
    part = draft.part
    kind = None if part.kind == "model" else part.kind
    fields = drop_none(key=part.key, kind=kind, name=part.name, step=part.step, stepNumber=part.step_number)
    text = "".join(draft.texts)
    size = WRITE_CHARACTERS_MAX if part.kind in JSON_KINDS else PIECE_CHARACTERS
    pieces = [{**fields, "text": text[at : at + size]} for at in range(0, max(len(text), 1), size)]
    if draft.reset:
        pieces[0]["reset"] = True
    if draft.end:
        pieces[-1]["end"] = True
    return pieces


def _size_of(piece: Mapping[str, Any]) -> int:
    """All strings count, or many pieces with long names could make a request too large."""
    return FIELD_CHARACTERS + sum(len(piece.get(name, "")) for name in ("key", "name", "step", "text"))


def _fenced(delivery: Delivery, write: Write) -> dict[str, Any]:
    return {"messageId": delivery.message["id"], **delivery.lease.body, "stream": write}


def _report_failure(error: RunstateError) -> None:
    if is_transient(error):
        logger.debug("failed to send streamed text, retrying: %s", error)
    else:
        report_once(f"streamed text arrives only with each job's next record, because: {error}", ("stream", error.code))
