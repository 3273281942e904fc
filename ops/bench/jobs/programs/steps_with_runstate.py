"""Durable jobs through runstate's Python SDK, with the default settings. One process sends and runs them.

`steps(count)` and `async_steps(count)` run a job that calls steps one after another. They return the seconds that the
handler took, the steps' results, and the number of steps that the server has stored.

`agent(turns)` starts the agent with that many turns, or else wakes it, and returns when it is past its last turn. The
result is the numbers of model calls and of step runs that this took, and a hash of all that the handler was given.
"""

import base64
import hashlib
import secrets
import threading
import time
from queue import SimpleQueue
from typing import Any

import httpx2

import runstate
from ops.bench.jobs.programs.protocol import aecho, echo, serve_commands

Timed = tuple[float, list[int]]

_REQUEST = {"model": "gpt-4o", "max_tokens": 200, "messages": [{"role": "user", "content": "x" * 1_000}]}
_TIMEOUT_SECONDS = 240.0

step, async_step = runstate.step(echo), runstate.step(aecho)


@runstate.queue("steps", durable=True)
def run_steps(count: int) -> Timed:
    began, results = time.perf_counter(), [step(number) for number in range(count)]
    return time.perf_counter() - began, results


@runstate.queue("async-steps", durable=True)
async def run_async_steps(count: int) -> Timed:
    began, results = time.perf_counter(), [await async_step(number) for number in range(count)]
    return time.perf_counter() - began, results


def _run(queue: runstate.Queue[Any, Timed], count: int) -> tuple[float, list[int], int]:
    job = queue.send(count)
    return *job.result(_TIMEOUT_SECONDS), len(job.steps())


class Agents:
    """Jobs that alternate model calls and steps, each of which returns 1,000 random characters, and then wait."""

    def __init__(self) -> None:
        self._calls = self._runs = 0
        self._jobs: dict[int, runstate.Job[None]] = {}
        self._hashes: SimpleQueue[str] = SimpleQueue()
        meter = runstate.llm.Meter("openai", provider="openai", budget="1000")
        self._http = meter.async_client(transport=httpx2.MockTransport(self._reply))
        self._tool, self._wait = runstate.step(self._run_tool), runstate.step(self._report_and_wait, ignore="given")
        self._queue = runstate.queue("agent", durable=True)(self._handle)

    def run(self, turns: int) -> tuple[int, int, str]:
        self._calls = self._runs = 0
        if turns in self._jobs:
            self._jobs[turns].wake()
        else:
            self._jobs[turns] = self._queue.send(turns)
        given = self._hashes.get(timeout=_TIMEOUT_SECONDS)
        return self._calls, self._runs, given

    async def _handle(self, turns: int) -> None:
        given = hashlib.sha256()
        for turn in range(turns):
            response = await self._http.post("http://provider.test/v1/chat/completions", json=_REQUEST)
            given.update(response.content + (await self._tool(turn)).encode())
        await self._wait(given.hexdigest())

    async def _report_and_wait(self, given: str) -> None:
        self._hashes.put(given)
        raise runstate.RetryLater("1d")

    def _reply(self, request: httpx2.Request) -> httpx2.Response:
        self._calls += 1
        choice = {"message": {"role": "assistant", "content": _random_text()}, "finish_reason": "stop"}
        usage = {"prompt_tokens": 250, "completion_tokens": 200}
        return httpx2.Response(200, json={"choices": [choice], "usage": usage})

    async def _run_tool(self, turn: int) -> str:
        self._runs += 1
        return _random_text()


def _random_text() -> str:
    return base64.b64encode(secrets.token_bytes(750)).decode()


def worker() -> None:
    commands = {
        "steps": lambda count: _run(run_steps, count),
        "async_steps": lambda count: _run(run_async_steps, count),
        "agent": Agents().run,
    }
    threading.Thread(target=serve_commands, kwargs=commands, daemon=True).start()
    runstate.serve()


if __name__ == "__main__":
    worker()
