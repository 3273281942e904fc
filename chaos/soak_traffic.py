"""The SDK traffic of one space in the soak test: jobs, stacked decorators, claims, requests and expiring results."""

from __future__ import annotations

import asyncio
import random
import threading
import time
import zlib
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import count
from typing import Any

import runstate
from runstate._core.runtime.loop import run_async

COST = Decimal("0.0004")
INPUT_BYTES = (20, 500, 4_000, 60_000)
JOBS_PER_GATHER = 50
JOBS_PER_REQUEST = 3
STALL_SECONDS = 15.0
REPEATED_CALLS = 100
CUSTOMERS = ("acme", "globex", "initech")
DELETED_SECONDS = 6 * 60  # an expired `once` result is deleted after five minutes
FIRST_ID = 1_310_000_000_000_000_000  # above 2^53, as database and social media IDs are


@dataclass
class Totals:
    """The totals of one space. Per workload, callers count `requested` and the functions count `executed`.

    `first_questions` are the arguments of the first calls, which `repeat_calls` asks again.
    """

    requested: Counter[str] = field(default_factory=Counter)
    executed: Counter[str] = field(default_factory=Counter)
    requests: int = 0
    input_bytes: int = 0
    slowest_seconds: float = 0.0
    spent: Decimal = Decimal(0)
    first_questions: list[int] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def expect(self, what: str, found: object, expected: object) -> None:
        if found != expected:
            self.problems.append(f"{what}: expected {expected!r:.200}, found {found!r:.200}")


class _Traffic:
    def __init__(
        self, options: dict[str, Any], stall_seconds: float = STALL_SECONDS, full_rate: threading.Event | None = None
    ) -> None:
        self._stall_seconds = stall_seconds
        self._full_rate = full_rate
        self.totals = Totals()
        self._ids = count(FIRST_ID)
        self._random = random.Random(1)
        self._customer_jobs: Counter[str] = Counter()
        self._expired: deque[tuple[float, int]] = deque()  # when each quote expired, and its ID
        self._handles = runstate.AsyncRunstate(**options)
        self._rs = rs = runstate.Runstate(run="soak", **options)
        rs.setup(budgets={"llm": {"limit": 1_000_000}})
        price: dict[str, Any] = {"reserve": 0.001, "cost": lambda _: float(COST)}

        @rs.queue("pages", concurrency=8, budget={"name": "llm", **price})
        async def checksum(page: str) -> int:
            self.totals.executed["jobs"] += 1
            return zlib.crc32(page.encode())

        @rs.once
        @rs.limit("api", max=1_000_000, per="minute")
        @rs.slots("connections", max=2)
        @rs.budget("llm", reserve=price["reserve"], cost=price["cost"])
        async def ask(question_id: int) -> str:
            self.totals.executed["calls"] += 1
            return _answer(question_id)

        @rs.queue("answers", ttl=0, budget={"name": "llm", **price})
        async def answer(question: str) -> str:
            self.totals.executed["jobs"] += 1
            context = runstate.context()
            assert context is not None
            return f"{question} in {context.run.key} for {context.run.tags['customer']}"

        @rs.once(name="quote", key=str, ttl=0)
        async def quote(quote_id: int) -> int:
            self.totals.executed["quotes"] += 1
            return self.totals.executed["quotes"]

        self._checksum, self._ask, self._answer, self._quote = checksum, ask, answer, quote

    async def run(self, is_over: Callable[[], bool]) -> Totals:
        totals, stop = self.totals, asyncio.Event()
        async with self._handles:
            self._run = await self._handles.scopes.join("soak")
            worker = asyncio.create_task(self._rs.aserve(signal=stop))
            steps = (
                self._gather,
                self._call,
                self._call,
                self._call,
                self._claim,
                self._claim,
                self._request,
                self._expire,
            )
            await asyncio.gather(*(self._repeat(step, is_over) for step in steps))
            stop.set()
            await asyncio.wait_for(worker, self._stall_seconds)
            budget = await self._run.budget("llm").status()
        rows = (await self._get("/spending", by="tag", tag="customer"))["spending"]
        by_customer = {row["name"]: Decimal(row["amount"]) for row in rows if row["kind"] == "TAG"}
        totals.expect(
            "money by customer", by_customer, {name: COST * jobs for name, jobs in self._customer_jobs.items()}
        )
        totals.spent = Decimal(budget["spent"])
        totals.expect("executions", totals.executed, totals.requested)
        totals.expect("money spent", totals.spent, COST * (totals.executed["jobs"] + totals.executed["calls"]))
        totals.expect("sum of the spending by tag", sum(Decimal(row["amount"]) for row in rows), totals.spent)
        totals.expect("money still reserved", Decimal(budget["reserved"]), 0)
        return totals

    async def repeat_calls(self, questions: list[int]) -> Totals:
        async with self._handles:
            for question_id in questions:
                self.totals.expect("known result", await self._ask(question_id), _answer(question_id))
        self.totals.expect("executions of repeated calls", self.totals.executed["calls"], 0)
        return self.totals

    async def _repeat(self, step: Callable[[], Awaitable[None]], is_over: Callable[[], bool]) -> None:
        totals = self.totals
        while not is_over() and not totals.problems:
            began = time.monotonic()
            try:
                await asyncio.wait_for(step(), self._stall_seconds)
            except runstate.RunstateError as error:
                totals.problems.append(f"{step.__name__} failed: {error!r}")
            except TimeoutError:
                totals.problems.append(f"{step.__name__} stalled for {self._stall_seconds:g} s")
            seconds = time.monotonic() - began
            totals.slowest_seconds = max(totals.slowest_seconds, seconds)
            await self._rest(1 + 5 * seconds, is_over)  # longer after a costly step, and on a busy machine

    async def _rest(self, seconds: float, is_over: Callable[[], bool]) -> None:
        until = time.monotonic() + seconds
        while self._full_rate and not self._full_rate.is_set() and not is_over() and time.monotonic() < until:
            await asyncio.sleep(0.1)

    async def _gather(self) -> None:
        sizes = self._random.choices(INPUT_BYTES, k=JOBS_PER_GATHER)
        pages = [str(next(self._ids)).ljust(size, "x") for size in sizes]
        self.totals.requested["jobs"] += len(pages)
        self.totals.input_bytes += sum(sizes)
        progress = self._random.choice((None, lambda done, total: None))  # with progress, results arrive with events
        results = await self._checksum.agather(pages, progress=progress)
        self.totals.expect("job results", results, [zlib.crc32(page.encode()) for page in pages])

    async def _call(self) -> None:
        question_id = next(self._ids)
        self.totals.requested["calls"] += 1
        if len(self.totals.first_questions) < REPEATED_CALLS:
            self.totals.first_questions.append(question_id)
        for answer in await asyncio.gather(self._ask(question_id), self._ask(question_id)):
            self.totals.expect("once result", answer, _answer(question_id))

    async def _claim(self) -> None:
        self.totals.requested["claims"] += 1
        async with await self._run.claim("report").acquire(wait=True) as lease:
            self.totals.executed["claims"] += 1
            self.totals.expect("claim generation", lease.generation, self.totals.executed["claims"])

    async def _request(self) -> None:
        """Serve a request in a run of its own, and open that run again after its end, as a retried request would."""
        totals, key, customer = self.totals, f"request-{next(self._ids)}", self._random.choice(CUSTOMERS)
        request = self._rs.child(key=key, tags={"customer": customer})
        totals.requested["jobs"] += JOBS_PER_REQUEST
        self._customer_jobs[customer] += JOBS_PER_REQUEST
        with runstate.use(request):  # the TTL of 0 makes the second job run too
            answers = [await (await self._answer.asend("why")).aresult() for _ in range(JOBS_PER_REQUEST - 1)]
            answers += await self._answer.agather(["why"])
        totals.expect("answers", answers, [f"why in {key} for {customer}"] * JOBS_PER_REQUEST)
        await request.afinish()
        totals.expect("run of a repeated request", await self._rs.child(key=key).arun_id(), await request.arun_id())
        totals.requests += 1

    async def _expire(self) -> None:
        """Compute a result that expires at once, twice. Check that those of earlier steps have been deleted."""
        totals, quote_id = self.totals, next(self._ids)
        for _ in range(2):
            totals.requested["quotes"] += 1
            totals.expect("result after the TTL", await self._quote(quote_id), totals.requested["quotes"])
        self._expired.append((time.monotonic(), quote_id))
        while self._expired and self._expired[0][0] + DELETED_SECONDS < time.monotonic():
            key = f"quote:{self._expired.popleft()[1]}"
            found = await self._get("/once", scopeId=self._run.id, key=key, includeExpired="true")
            totals.expect(f"state of the expired {key}", found["state"], "OPEN")

    async def _get(self, path: str, **query: str) -> dict[str, Any]:
        """Send a query that the SDK's public API does not offer."""
        return (await run_async(self._checksum.run.space.request("GET", path, query=query))).body


def _answer(question_id: int) -> str:
    """Results stay in memory for the whole run, so few of them are large."""
    return str(question_id).ljust(100 if question_id % 100 else 60_000, "x")


def send_traffic(options: dict[str, Any], seconds: float) -> Totals:
    """Run the workloads until the time is up or a check fails. `options` are the SDK client's arguments."""
    until = time.monotonic() + seconds
    return send_traffic_until(options, lambda: time.monotonic() >= until)


def send_traffic_until(
    options: dict[str, Any],
    is_over: Callable[[], bool],
    stall_seconds: float = STALL_SECONDS,
    full_rate: threading.Event | None = None,
) -> Totals:
    """Like `send_traffic`, but run until `is_over` returns true. A step may take `stall_seconds`.

    With `full_rate`, each workload rests between its steps while that event is not set.
    """
    return asyncio.run(_Traffic(options, stall_seconds, full_rate).run(is_over))


def repeat_calls(options: dict[str, Any], questions: list[int]) -> list[str]:
    """Repeat calls whose results are known, and return the problems found."""
    return asyncio.run(_Traffic(options).repeat_calls(questions)).problems
