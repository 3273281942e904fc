"""The streams of the soak test: agents that stream text, and readers who finish, leave early or are cancelled."""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass, field
from itertools import count
from typing import Any

import httpx2

import runstate
import runstate.llm
from chaos.soak_traffic import INPUT_BYTES, STALL_SECONDS
from chaos.testbed.llm_provider import Provider
from runstate._core.runtime.loop import run_async
from runstate._core.transport.http import IDLE_SECONDS
from runstate.streams.outbox import Outbox, _Sender
from runstate.streams.subscriptions import Subscription, _Poll

ANSWER = "The café opens at nine and closes at five."
LANES = 2  # of each queue
# After how long a stream must be gone, with a margin. One with a TTL of 0 is deleted with its job.
RETENTION_SECONDS = {"chats": 61 * 60, "previews": 16 * 60}
# In asyncio, a connection or a cancelled timer keeps the context of the job that has created it, and with it that job's
# outbox. aiohttp can take twice the idle time to close a connection.
RELEASE_SECONDS = 2 * IDLE_SECONDS + 30
_TRANSIENT = (Subscription, _Poll, Outbox, _Sender)  # these exist only while a stream is read or written


@dataclass
class StreamTotals:
    """`retained_until` has the monotonic time by which each stream must have been deleted."""

    run_id: str = ""
    characters: int = 0
    retained_until: list[float] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


class _Chats:
    def __init__(self, client: runstate.Runstate, http: httpx2.AsyncClient) -> None:
        self.totals = StreamTotals()
        self._client = client
        self._http = http
        self._ids = count()
        self._random = random.Random(1)

    async def run(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        queues = [
            self._client.agent("chats", self._answer, stream=True),
            self._client.agent("previews", self._answer, stream=True, ttl=0),
        ]
        self.totals.run_id = await self._client.arun_id()
        stop = asyncio.Event()
        worker = asyncio.create_task(self._client.aserve(signal=stop))
        await asyncio.gather(*(self._repeat(queue, until) for queue in queues for _ in range(LANES)))
        stop.set()
        await asyncio.wait_for(worker, STALL_SECONDS)

    async def _answer(self, source: str) -> None:
        with runstate.part("source") as write:
            write(source)
        body = {"model": "gpt-4o", "messages": [{"role": "user", "content": "When?"}], "stream": True}
        (await self._http.post("/v1/chat/completions", json=body)).raise_for_status()

    async def _repeat(self, queue: runstate.Queue[str, None], until: float) -> None:
        problems = self.totals.problems
        while time.monotonic() < until and not problems:
            try:
                await asyncio.wait_for(self._chat(queue), STALL_SECONDS)
            except runstate.RunstateError as error:
                problems.append(f"a chat failed: {error!r}")
            except TimeoutError:
                problems.append(f"a chat stalled for {STALL_SECONDS:g} s")

    async def _chat(self, queue: runstate.Queue[str, None]) -> None:
        source = str(next(self._ids)).ljust(self._random.choice(INPUT_BYTES), "x")
        job = await queue.asend(source)
        texts, _, _ = await asyncio.gather(_read(job), _leave_early(job), _cancel_reader(job))
        self.totals.retained_until.append(time.monotonic() + RETENTION_SECONDS[queue.name])
        self.totals.characters += sum(map(len, texts))
        if texts != [source, ANSWER]:
            self.totals.problems.append(f"the reader of {job.id} has the wrong text: {texts!r:.200}")


async def _read(job: runstate.Job[None]) -> list[str]:
    page: dict[str, str] = {}
    async for piece in job.astream():
        page[piece.part] = ("" if piece.reset else page.get(piece.part, "")) + piece.text
    return list(page.values())


async def _leave_early(job: runstate.Job[None]) -> None:
    async with aclosing(job.astream()) as pieces:
        await anext(pieces)


async def _cancel_reader(job: runstate.Job[None]) -> None:
    """Cancel a reader while it waits, as a web framework does when the browser disconnects."""
    reader = asyncio.create_task(_read(job))
    await asyncio.sleep(0.05)
    reader.cancel()
    await asyncio.wait([reader])


def _transient_objects() -> Counter[str]:
    gc.collect()
    return Counter(type(each).__name__ for each in gc.get_objects() if type(each) in _TRANSIENT)


async def _drop_cancelled_timers() -> None:
    """Make the running loop drop them now, which it otherwise does only at their time or when it has over 100."""
    for _ in range(1000):
        asyncio.get_running_loop().call_later(3600, int).cancel()


async def _send_streams(client: runstate.Runstate, provider_url: str, seconds: float) -> StreamTotals:
    allowed = _transient_objects()
    meter = runstate.llm.Meter("streams", runstate=client)
    async with meter.async_client(base_url=provider_url, trust_env=False) as http:
        chats = _Chats(client, http)
        await chats.run(seconds)
    until = time.monotonic() + RELEASE_SECONDS
    while (held := _transient_objects() - allowed) and time.monotonic() < until:
        await asyncio.gather(_drop_cancelled_timers(), run_async(_drop_cancelled_timers()), asyncio.sleep(1))
    if held:
        chats.totals.problems.append(f"the client still holds {dict(held)}")
    return chats.totals


def send_streams(options: dict[str, Any], seconds: float) -> StreamTotals:
    """Stream until the time is up or a check fails. `options` are the SDK client's arguments."""
    with Provider() as provider, runstate.Runstate(run="soak", **options) as client:
        provider.configure(text=ANSWER, tokens_per_chunk=2, chunk_delay_seconds=0.05)
        return asyncio.run(_send_streams(client, provider.url, seconds))
