"""The state of one worker process: its SDK clients, its history and the loop that runs a workload."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

from chaos.history import HistoryWriter
from chaos.testbed import fenced_resource
from chaos.testbed.llm_provider import Provider
from runstate import (
    AsyncRunstate,
    LeaseLostError,
    Queue,
    RateLimitError,
    ResourceExhaustedError,
    Runstate,
    RunstateError,
    TimeoutError,
    UnavailableError,
)
from runstate._core.runtime.loop import run_async
from runstate._core.session.session import Space
from runstate.handles.budgets import BudgetSettings
from runstate.handles.scopes import ScopeHandle

RUN = "chaos"
# These budgets have checkers of their own.
HOLDS_BUDGET_PREFIX, STACKS_BUDGET_PREFIX, CAPS_BUDGET_PREFIX = "provider-", "summary-", "cap-"
# Errors that faults can cause. Any other error is a violation.
EXPECTED_ERRORS = (UnavailableError, TimeoutError, LeaseLostError, ResourceExhaustedError, RateLimitError)
SHARED_NUMBER_PERIOD_NS = 300_000_000


class Worker:
    """The context that each workload receives.

    Attributes:
        folder: The directory that all workers share.
        provider: The LLM provider in this worker's process.
        queues: The queues of the partition, schedule, wake and durable workloads, by name.
        run: The handle of the run that all workers share.
        verbs: A client of the same run, for the decorator API.
        node_clients: One such client for each node, including the spares. They do not fail over.
        flaky_queue: A queue whose jobs often fail or time out.
        task_tokens: The path and token of this worker's last attempt at each task of that queue.
        expired_tokens: The token with which this worker last completed each `once` key or task key that has a TTL.
    """

    def __init__(self, name: str, folder: Path, resource_address: str, seed: str, provider: Provider) -> None:
        self.name = name
        self.folder = folder
        self.provider = provider
        self.record = HistoryWriter(history_path(folder, name), name).record
        self.rng = random.Random(f"{seed} {name}")
        self.stop = asyncio.Event()
        self.client = AsyncRunstate(holder=name)
        self.verbs = Runstate(run=RUN, holder=name, timeout="40s")
        self.node_clients = [
            Runstate(run=RUN, holder=name, endpoints=url, discover_nodes=False)
            for url in os.environ["RUNSTATE_ENDPOINTS"].split(",")
        ]
        self.run: ScopeHandle
        self.queue: Queue[int, dict[str, str]]
        self.flaky_queue: Queue[int, dict[str, str]]
        self.gather_queue: Queue[str, dict[str, str]]
        self.queues: dict[str, Queue[str, Any]] = {}
        self.task_tokens: dict[str, tuple[str, str]] = {}
        self.quotes_id: str
        self.expired_tokens: dict[tuple[str, str], str] = {}
        self.budget_number = self.holds_budget_number = 1
        self.crawl: BudgetSettings
        self._resource_address = resource_address
        self._numbers = itertools.count(1)

    def unique(self) -> str:
        """Return a name that is unique across workers."""
        return f"{self.name}-{next(self._numbers)}"

    def common_number(self) -> int:
        """Return a number that all workers choose at about the same time, or occasionally an earlier one."""
        number = time.monotonic_ns() // SHARED_NUMBER_PERIOD_NS
        return number - self.rng.randrange(1, 30) if self.rng.random() < 0.2 else number

    async def write_fenced(self, key: str, generation: int, owner: str) -> bool:
        """Write to the fenced resource, and return whether it accepted the generation."""
        return await fenced_resource.write(self._resource_address, key, generation, owner)

    @property
    def space(self) -> Space:
        """The SDK's connection to the space, for requests that its public API never sends."""
        return self.queue.run.space

    async def post(self, path: str, body: Mapping[str, Any], idempotency_key: str | None = None) -> dict[str, Any]:
        """Send a request with the SDK's failover and errors, and return the response body."""
        return (await run_async(self.space.request("POST", path, body, idempotency_key=idempotency_key))).body

    async def post_stale(self, kind: str, path: str, body: Mapping[str, Any]) -> None:
        """Send a request with the token of an earlier generation, and record whether the cluster accepted it."""
        accepted = True
        try:
            await self.post(path, body)
        except LeaseLostError:
            accepted = False
        self.record(kind, request=f"{path} {body.get('key', '')}".rstrip(), accepted=accepted)

    async def rounds(self, kind: str, lane: int, work: Callable[[Worker], Awaitable[None]], pause_s: float) -> None:
        """Run rounds of a workload until `stop` is set. SDK errors are recorded instead of raised."""
        while not self.stop.is_set():
            began_ns, trouble = time.monotonic_ns(), ""
            self.record("round.began", kind=kind, lane=lane)
            try:
                await work(self)
            except EXPECTED_ERRORS as error:
                trouble = type(error).__name__
            except RunstateError as error:
                trouble = type(error).__name__
                self.record("round.surprise", kind=kind, error=repr(error)[:500])
            self.record("round.ended", kind=kind, lane=lane, began_ns=began_ns, trouble=trouble)
            await asyncio.sleep(pause_s * self.rng.uniform(0.5, 1.5))


def history_path(folder: Path, name: str) -> Path:
    return folder / f"{name}.jsonl"


def format_cents(minor: int) -> str:
    """Format cents as the decimal string that the SDK accepts."""
    return f"{minor // 100}.{minor % 100:02d}"
