"""Streamed answers, which are produced, read and checked alike for every system.

Each token is due at a fixed time, and its delay counts from then. A source that falls behind therefore adds to the
delay instead of lowering the load. Times are values of `time.monotonic`, which all processes of a machine share.

A caller has the commands of `Readers`, and a worker has those of `Source`.
"""

import asyncio
import hashlib
import json
import statistics
import threading
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple

import httpx2
import uvloop

from chaos.testbed.llm_provider import BEHAVIOR_HEADER
from ops.bench.jobs.programs.protocol import serve_commands
from ops.bench.jobs.workload import WrongResult

TOKEN_SECONDS = 0.02
HTTP_OPTIONS: dict[str, Any] = {"limits": httpx2.Limits(max_connections=None), "timeout": 600, "trust_env": False}

_POLL_SECONDS = 0.02
_REQUEST = {"model": "gpt-4o", "stream": True, "max_tokens": 2_000, "messages": [{"role": "user", "content": "Hello"}]}

Pieces = AsyncIterator[tuple[str, str, bool]]  # the part, the text, and whether it resets the part


class Answer(NamedTuple):
    """The input of one job.

    Attributes:
        run: Identifies the answers that start together.
        offset_seconds: When its first token is due, after the start of the run.
        provider_url: The mock that sends the tokens. If it is empty, the worker produces them.
    """

    run: int
    number: int
    tokens: int
    token_characters: int
    offset_seconds: float
    provider_url: str

    def token(self, index: int) -> str:
        return f"{(7_919 * self.number + index) % 65_536:0{self.token_characters - 1}x} "

    def text(self) -> str:
        return "".join(map(self.token, range(self.tokens)))

    def due(self, began: float, index: int) -> float:
        return began + self.offset_seconds + index * TOKEN_SECONDS


class Source:
    """Gives a worker's jobs their tokens. The jobs of a run wait for each other, so starting them is not measured."""

    def __init__(self, http: httpx2.AsyncClient) -> None:
        self._http = http
        self._starts: defaultdict[int, asyncio.Future[float]] = defaultdict(asyncio.Future)
        self._running = Counter[int]()

    async def start(self, run: int, answers: int, lead_seconds: float) -> float:
        """Wait until all jobs of a run are running, and return the time at which it begins."""
        await self.wait_running(run, answers)
        self._starts[run].set_result(time.monotonic() + lead_seconds)
        return self._starts[run].result()

    async def wait_running(self, run: int, answers: int) -> None:
        while self._running[run] != answers:
            await asyncio.sleep(_POLL_SECONDS)

    async def produce(self, answer: Answer, write: Callable[[str], object]) -> None:
        """Call `write` with each token."""
        self._running[answer.run] += 1
        try:
            began = await asyncio.shield(self._starts[answer.run])
            await (self._request if answer.provider_url else self._generate)(answer, began, write)
        finally:
            self._running[answer.run] -= 1

    async def _generate(self, answer: Answer, began: float, write: Callable[[str], object]) -> None:
        for index in range(answer.tokens):
            while (seconds := answer.due(began, index) - time.monotonic()) > 0:
                await asyncio.sleep(seconds + 0.001)  # uvloop rounds to milliseconds, and could wake it early
            write(answer.token(index))

    async def _request(self, answer: Answer, began: float, write: Callable[[str], object]) -> None:
        behavior = {
            "text": answer.text(),
            "output_tokens": answer.tokens,
            "tokens_per_chunk": 1,
            "chunk_delay_seconds": TOKEN_SECONDS,
            "first_event_at": answer.due(began, -1),  # the first event has only the role
        }
        url = f"{answer.provider_url}/v1/chat/completions"
        headers = {BEHAVIOR_HEADER: json.dumps(behavior)}
        async with self._http.stream("POST", url, json=_REQUEST, headers=headers) as response:
            response.raise_for_status()
            async for line in response.aiter_lines():
                for choice in json.loads(line[6:])["choices"] if line.startswith("data: {") else ():
                    write(choice["delta"].get("content", ""))


class Reader:
    """Applies the pieces of one answer. It keeps hashes, so that the text does not count as its process's memory."""

    def __init__(self, answer: Answer) -> None:
        self.answer = answer
        self.arrivals: list[float] = []  # of each piece
        self._reached: list[int] = []  # the greatest length of the text up to each piece
        self._parts: dict[str, tuple[Any, int]] = {}  # the hash and the length of each

    def apply(self, part: str, text: str, reset: bool, now: float) -> None:
        digest, length = (hashlib.sha256(), 0) if reset or part not in self._parts else self._parts[part]
        digest.update(text.encode())
        self._parts[part] = (digest, length + len(text))
        self.arrivals.append(now)
        self._reached.append(max([length + len(text), *self._reached[-1:]]))

    def check(self) -> None:
        """Raise WrongResult unless the reader has exactly the answer's text."""
        text = self.answer.text()
        found = [(digest.hexdigest(), length) for digest, length in self._parts.values() if length]
        if found != [(hashlib.sha256(text.encode()).hexdigest(), len(text))]:
            raise WrongResult(f"the reader of {self.answer} has other text. Its parts' hashes and lengths: {found}")

    def delays(self, began: float, opens: float, closes: float) -> list[float]:
        """Return the delay of each token that was due between two times, however late it has arrived."""
        return [
            self.arrivals[bisect_left(self._reached, (index + 1) * self.answer.token_characters)] - due
            for index in range(self.answer.tokens)
            if opens <= (due := self.answer.due(began, index)) < closes
        ]


class Readers:
    """Sends the jobs of a run, and reads each one's stream. `submit` sends one job and returns its pieces."""

    def __init__(self, submit: Callable[[Answer], Awaitable[Pieces]]) -> None:
        self._submit = submit
        self._reading: dict[Reader, asyncio.Task[None]] = {}
        self._may_read = asyncio.Event()

    async def send(self, answers: list[list[Any]], stop: bool) -> None:
        """With `stop`, each reader stops after its first piece, until `finish`."""
        (self._may_read.clear if stop else self._may_read.set)()
        readers = [Reader(Answer(*fields)) for fields in answers]
        streams = await asyncio.gather(*(self._submit(reader.answer) for reader in readers))
        for reader, pieces in zip(readers, streams, strict=True):
            self._reading[reader] = asyncio.create_task(self._read(reader, pieces))

    async def wait_read(self) -> None:
        self._may_read.set()
        await asyncio.gather(*self._reading.values())

    async def finish(self, began: float, opens: float, closes: float) -> dict[str, float]:
        """Check all texts, and describe the time from `opens` to `closes`. Raises WrongResult."""
        await self.wait_read()
        readers = list(self._reading)
        self._reading.clear()
        for reader in readers:
            reader.check()
        delays = [delay for reader in readers for delay in reader.delays(began, opens, closes)]
        return {
            "median_ms": 1000 * statistics.median(delays),
            "p99_ms": 1000 * statistics.quantiles(delays, n=100, method="inclusive")[-1],
            "pieces": sum(opens <= at < closes for reader in readers for at in reader.arrivals) / (closes - opens),
            "late_starts": sum(reader.arrivals[0] > opens for reader in readers),
        }

    async def _read(self, reader: Reader, pieces: Pieces) -> None:
        async for part, text, reset in pieces:
            reader.apply(part, text, reset, time.monotonic())
            await self._may_read.wait()


def serve_readers(submit: Callable[[Answer], Awaitable[Pieces]]) -> None:
    readers = Readers(submit)
    _serve(_start_loop(), send=readers.send, wait_read=readers.wait_read, finish=readers.finish)


def serve_source(source: Source, launch: Callable[[], Coroutine[Any, Any, object]]) -> None:
    """`launch` starts the system's worker on the event loop, and returns."""
    loop = _start_loop()
    asyncio.run_coroutine_threadsafe(launch(), loop).result()
    _serve(loop, start=source.start, wait_running=source.wait_running)


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = uvloop.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def _serve(loop: asyncio.AbstractEventLoop, **commands: Callable[..., Coroutine[Any, Any, object]]) -> None:
    def run(name: str, *arguments: object) -> object:
        return asyncio.run_coroutine_threadsafe(commands[name](*arguments), loop).result()

    serve_commands(**{name: partial(run, name) for name in commands})
