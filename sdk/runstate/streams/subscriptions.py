"""Read a job's stream: the pieces that `Job.stream` yields, and the subscription that fetches them.

The readers of a process share one long poll for every 256 of them, through a follower. A reader that has not taken its
last page is left out of the poll, so a slow one holds at most a few pages.
"""

from __future__ import annotations

import asyncio
import copy
import json
import math
import re
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Generator, Mapping, Sequence
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

from runstate._core.identity.keys import OMIT_NONE
from runstate._core.runtime import worker_loop
from runstate._core.runtime.loop import private_loop, run_async, run_sync
from runstate._core.runtime.signals import AnyOf, Flag, Signal, wait_async, wait_blocking
from runstate._core.session.retry import retry_transient
from runstate._core.session.session import Space
from runstate._core.transport.encoding import drop_none
from runstate._core.waits.long_poll import WAIT_SECONDS
from runstate._core.work.job_context import JOB, raise_if_attempt_ended
from runstate.codes import map_error
from runstate.errors import ConfigError, RunstateError

READERS_MAX = 256  # the cluster's limit for one poll
# The shortest time between two polls. A poll costs the node time for each of its readers, so large ones wait longer.
INTERVAL_SECONDS = 0.05
INTERVAL_SECONDS_PER_READER = 0.0004
STATUS_SECONDS = 1.0  # no poll waits for a change of status, so readers ask for it this often

Page = Mapping[str, Any]  # as the HTTP API returns it
Subscribe = Callable[[], Coroutine[Any, Any, "Subscription"]]  # runs on the private loop

_CURSOR = re.compile(r"[0-9a-f-]{1,64}")
_JSON_KINDS = ("question", "tool", "tool-result", "status")


@dataclass(frozen=True)
class Piece:
    """Text to add to one part of a job's stream.

    Attributes:
        cursor: The value of `after` that resumes the stream after this piece.
        part: Identifies the part within the stream. For a question, it is the question's ID.
        job_id: The first ID of the job that has written it, which may be a sub-agent.
        queue: The name of that job's queue.
        kind: `"model"` for a model call's text, `"text"` for a part of your own and `"question"` for an open `ask`.
            `"incomplete"` is the marker of a stream that lacks some text. A reader gets `"reasoning"`, `"tool"`,
            `"tool-result"` and `"status"` only if it asks for them.
        text: The text to append. The kinds that have `data` have it here, as JSON.
        reset: Whether to discard first what the part had. A question is reset when it closes.
        name: The name of a part of your own or of a tool, or `None`.
        step: The name of the innermost step around a model call, or `None`.
        step_id: Identifies that call of the step, or is `None`.
        end: `True` if the part is complete and the reader has asked for that, or else `None`.
    """

    cursor: str
    part: str
    job_id: str
    queue: str
    kind: Literal["model", "text", "question", "incomplete", "reasoning", "tool", "tool-result", "status"]
    text: str
    reset: bool
    name: str | None = None
    # A piece can be part of a step's stored key, which has these fields only if they are set.
    step: str | None = field(default=None, metadata={OMIT_NONE: True})
    step_id: str | None = field(default=None, metadata={OMIT_NONE: True})
    end: bool | None = field(default=None, metadata={OMIT_NONE: True})

    @property
    def data(self) -> Any:
        """The decoded text of a question, a tool call, its result or a status. Any other piece has `None`."""
        return json.loads(self.text) if self.kind in _JSON_KINDS and self.text else None


def extras(**flags: object) -> list[str]:
    """Return the names of the flags that are set, as the HTTP API's `include`. Raises ConfigError."""
    for name, value in flags.items():
        if not isinstance(value, bool):
            raise ConfigError(f"{name}: must be True or False, not {value!r:.80}")
    return [name for name, value in flags.items() if value]


def check_cursor(after: object) -> str | None:
    """Raise ConfigError unless `after` can be a cursor. It may come from a browser, and must not fail a shared poll."""
    if after is None or after == "":
        return None
    if not isinstance(after, str) or not _CURSOR.fullmatch(after):
        raise ConfigError(f"after: must be the cursor of one of the job's pieces, or None, not {after!r:.80}")
    return after


def iterate(subscribe: Subscribe, *, wait: bool) -> Generator[Piece]:
    worker_loop.warn_if_blocking("a read of a job's stream", "`async for piece in job.astream()`")
    subscription = run_sync(subscribe())
    with subscription if wait else nullcontext():
        page: Page = {"more": True}
        while "state" not in page and (wait or page["more"]):
            page = (subscription.next_page() or {}) if wait else run_sync(subscription.read_stored())
            yield from map(_piece, page.get("pieces", ()))


async def aiterate(subscribe: Subscribe, *, wait: bool) -> AsyncGenerator[Piece]:
    subscription = await run_async(subscribe())
    with subscription if wait else nullcontext():
        page: Page = {"more": True}
        while "state" not in page and (wait or page["more"]):
            page = (await subscription.anext_page() or {}) if wait else await run_async(subscription.read_stored())
            for row in page.get("pieces", ()):
                yield _piece(row)


def _piece(row: Mapping[str, Any]) -> Piece:
    return Piece(
        cursor=row["cursor"],
        part=row["part"],
        job_id=row["jobId"],
        queue=row["queue"],
        kind=row["kind"],
        text=row["text"],
        reset=row["reset"],
        name=row.get("name"),
        step=row.get("step"),
        step_id=row.get("stepId"),
        end=row.get("end"),
    )


class Subscription:
    """One reader of a stream, as a context manager. Its last page has a `state`.

    Attributes:
        position: Where the next page starts, as the HTTP API takes it.
        is_paused: Whether the poll leaves it out until it has taken its pages.
        status_at: The loop time at which it asks for the job's status again, or infinity.
    """

    def __init__(self, space: Space, task_id: str, after: str | None, include: Collection[str] = ()) -> None:
        """`include` is as in the HTTP API. Each new status then becomes a piece."""
        self.space = space.pin()
        self.position = drop_none(taskId=task_id, after=after, include=sorted(set(include) - {"status"}) or None)
        self.status_at = 0.0 if "status" in include else math.inf
        self._status: Mapping[str, Any] | None = None
        self.is_paused = False
        self._pages: deque[Page | RunstateError] = deque()
        self._arrived = Flag()

    def __enter__(self) -> Subscription:
        private_loop().post(partial(_Poll.add, self))
        return self

    def __exit__(self, *_: object) -> None:
        private_loop().post(partial(_Poll.remove, self))

    def next_page(self, seconds: float | None = None) -> Page | None:
        """Return the next page, or None after `seconds`. Raises the error that ends the stream.

        None can also come sooner, if the signal for a page arrives after that page was taken.
        """
        if (arrived := self._prepare_wait()) is not None:
            wait_blocking(arrived, seconds)
        return self._take()

    async def anext_page(self, seconds: float | None = None) -> Page | None:
        """Async version of `next_page`."""
        if (arrived := self._prepare_wait()) is not None:
            await wait_async(arrived, seconds)
        return self._take()

    async def read_stored(self) -> Page:
        """Return the next page without the poll. Call this on the private loop, and repeat it while there is `more`."""
        now = asyncio.get_running_loop().time()
        pages = await _read_pages(self.space, [self.position_at(now)], 0)
        if pages and "error" in pages[0]:
            raise _error_of(pages[0])
        return self.advance(pages[0], now) if pages else {"pieces": [], "more": False}

    def position_at(self, now: float) -> Mapping[str, Any]:
        if now < self.status_at:
            return self.position
        return {**self.position, "include": [*self.position.get("include", ()), "status"]}

    def advance(self, page: Page, now: float) -> Page:
        """Move past a page, and return it as the reader gets it."""
        self.position["after"] = page["cursor"]
        if "status" not in page or self.status_at == math.inf:
            return page
        self.status_at = (now // STATUS_SECONDS + 1) * STATUS_SECONDS  # so that all readers share a request
        if page["status"] == self._status:
            return page
        self._status = page["status"]
        origin = {
            "cursor": page["cursor"] or "",
            "part": "status",
            "jobId": page["jobId"],
            "queue": page["status"]["queue"],
        }
        text = json.dumps(self._status, ensure_ascii=False, separators=(",", ":"))
        return {**page, "pieces": [*page["pieces"], {**origin, "kind": "status", "text": text, "reset": True}]}

    def put(self, page: Page | RunstateError) -> None:
        """Hand over a page. Call this on the private loop."""
        if self._pages:
            self.is_paused = True
        self._pages.append(page)
        self._arrived.set()

    def _prepare_wait(self) -> Signal | None:
        """Return the signal to wait for, or None if there is a page. A handler stops waiting when its attempt ends."""
        self._arrived = Flag()  # before the check, so that a page cannot arrive unnoticed
        if self._pages:
            return None
        if self.is_paused:
            private_loop().post(partial(_Poll.resume, self))
        return self._arrived if (job := JOB.get()) is None else AnyOf([self._arrived, job.signal])

    def _take(self) -> Page | None:
        raise_if_attempt_ended()
        page = self._pages.popleft() if self._pages else None
        if isinstance(page, RunstateError):
            raise page
        return page


class _Poll:
    """The long poll of some subscriptions of one client and space. For the private loop only."""

    def __init__(self, space: Space) -> None:
        self._space = space
        self._subscriptions: dict[Subscription, None] = {}
        self._changed = asyncio.Event()

    @staticmethod
    def add(subscription: Subscription) -> None:
        poll = next((each for each in _polls if each._can_serve(subscription.space)), None)
        if poll is None:
            poll = _Poll(subscription.space)
            _polls.append(poll)
            Context().run(private_loop().spawn_daemon, poll._run())  # without the caller's job
        poll._subscriptions[subscription] = None
        poll._changed.set()

    @staticmethod
    def remove(subscription: Subscription) -> None:
        for poll in _polls:
            poll._subscriptions.pop(subscription, None)
            if not poll._subscriptions:
                poll._changed.set()

    @staticmethod
    def resume(subscription: Subscription) -> None:
        subscription.is_paused = False
        for poll in _polls:
            if subscription in poll._subscriptions:
                poll._changed.set()

    def _can_serve(self, space: Space) -> bool:
        is_same = space.leases is self._space.leases and space.id == self._space.id
        return is_same and len(self._subscriptions) < READERS_MAX

    async def _run(self) -> None:
        try:
            while self._subscriptions:
                await self._poll()
        finally:
            _polls.remove(self)

    async def _poll(self) -> None:
        """A new reader ends the open poll. The next read does not wait, so that arrivals cannot starve the others."""
        time = asyncio.get_running_loop().time
        began = time()
        has_changed = self._changed.is_set()
        self._changed.clear()
        asking = [each for each in self._subscriptions if not each.is_paused]
        if not asking:
            await self._changed.wait()
            return
        try:
            pages = await (self._read(asking, 0) if has_changed else self._read_until_changed(asking))
        except RunstateError as error:
            for subscription in asking:
                self._end(subscription, copy.copy(error))
            return
        for page in pages:
            self._deliver(asking[page["index"]], page)
        if not any(page["more"] for page in pages):
            await asyncio.sleep(began + max(INTERVAL_SECONDS, INTERVAL_SECONDS_PER_READER * len(asking)) - time())

    async def _read(self, asking: Sequence[Subscription], seconds: float) -> Sequence[Page]:
        now = asyncio.get_running_loop().time()
        seconds = min(seconds, *(max(each.status_at - now, 0) for each in asking))
        return await _read_pages(self._space, [each.position_at(now) for each in asking], seconds)

    async def _read_until_changed(self, asking: Sequence[Subscription]) -> Sequence[Page]:
        reading = asyncio.ensure_future(self._read(asking, WAIT_SECONDS))
        changed = asyncio.ensure_future(self._changed.wait())
        try:
            await asyncio.wait([reading, changed], return_when=asyncio.FIRST_COMPLETED)
            if not reading.done():  # it may be about to return, and cancelling it costs a connection
                await asyncio.wait([reading], timeout=INTERVAL_SECONDS)
            return reading.result() if reading.done() else ()
        finally:
            reading.cancel()
            changed.cancel()

    def _deliver(self, subscription: Subscription, page: Page) -> None:
        if "error" in page:
            self._end(subscription, _error_of(page))
            return
        page = subscription.advance(page, asyncio.get_running_loop().time())
        if "state" in page:
            self._end(subscription, page)
        else:
            subscription.put(page)

    def _end(self, subscription: Subscription, last: Page | RunstateError) -> None:
        self._subscriptions.pop(subscription, None)
        subscription.put(last)


async def _read_pages(space: Space, positions: Sequence[Mapping[str, Any]], seconds: float) -> Sequence[Page]:
    body = {"streams": positions, "waitMs": math.ceil(1000 * seconds)}
    options: dict[str, Any] = {"long_poll_seconds": seconds, "read_only": True, "through_follower": True}
    reply = await retry_transient(partial(space.request, "POST", "/streams/read", body, **options))
    pages: Sequence[Page] = reply.body["pages"]
    return pages


def _error_of(page: Page) -> RunstateError:
    return map_error(page["error"]["code"], 0, page["error"]["message"])


_polls: list[_Poll] = []
