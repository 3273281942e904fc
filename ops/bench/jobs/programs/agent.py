"""The Pydantic AI agent of the part `turns`, and the commands that every system's program serves for it.

`run(turns)` runs the agent as a durable job, and `resume()` replays the latest one. Both return the fields of `Seen`.

The framework takes several times as long as any system adds, and the machine's speed varies by more than that
difference. So each model call of the job lets a copy of the agent without any system take one turn, which is timed.
"""

import asyncio
import hashlib
import json
import random
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from dataclasses import asdict, dataclass
from queue import SimpleQueue
from typing import Any

import httpx2
from pydantic_ai import Agent, UsageLimits
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from ops.bench.jobs.programs.protocol import serve_commands

_WORDS = ("the", "report", "of", "quarterly", "revenue", "and", "customer's", "order", "line", "total", "was")
_RESULT_WORDS = 320  # about 2 kB
_TIMEOUT_SECONDS = 240.0

Tool = Callable[[str], Awaitable[str]]


@dataclass
class Seen:
    """What one command did.

    Attributes:
        seconds: Until the agent's answer, without `bare_seconds`.
        bare_seconds: What the copy took.
        conversation: A hash of all the replies and tool results that the agent has got.
    """

    seconds: float = 0.0
    bare_seconds: float = 0.0
    answer: str = ""
    conversation: str = ""
    calls: int = 0
    tool_runs: int = 0
    input_tokens: int = 0
    output_tokens: int = 0


def _build(http: Any, tool: Tool, capabilities: Sequence[object] = ()) -> Any:
    provider = OpenAIProvider(base_url="http://provider.test/v1", api_key="none", http_client=http)
    model, settings = OpenAIChatModel("gpt-4o", provider=provider), {"max_tokens": 100}
    return Agent(model, name="bench", tools=[tool], capabilities=list(capabilities), model_settings=settings)


async def _ask(agent: Any, turns: int) -> Any:
    return await agent.run(str(turns), usage_limits=UsageLimits(request_limit=None))


def _completion(request: httpx2.Request) -> dict[str, Any]:
    """Call the tool until the agent has had as many turns as its prompt says, and then answer with that number."""
    messages = json.loads(request.content)["messages"]
    turn = len(messages) // 2
    message: dict[str, Any] = {"role": "assistant", "content": str(turn)}
    if turn < int(messages[0]["content"]):
        function = {"name": "search", "arguments": json.dumps({"query": f"q{random.getrandbits(32)}"})}
        message["tool_calls"] = [{"id": f"c{turn}", "type": "function", "function": function}]
    choice = {"index": 0, "message": message, "finish_reason": "tool_calls" if "tool_calls" in message else "stop"}
    usage = {"prompt_tokens": 500 * turn + 9, "completion_tokens": 20, "total_tokens": 500 * turn + 29}
    return {
        "id": "c",
        "object": "chat.completion",
        "created": 1,
        "model": "gpt-4o",
        "choices": [choice],
        "usage": usage,
    }


async def search(query: str) -> str:
    return " ".join(random.choices(_WORDS, k=_RESULT_WORDS))


class BareAgent:
    """The copy. It stops at each model call."""

    def __init__(self) -> None:
        self._agent = _build(httpx2.AsyncClient(transport=httpx2.MockTransport(self._reply)), search)
        self._started, self._stopped = asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def run(self, turns: int) -> None:
        """Run for as long as `advance` lets it, which takes `turns + 2` calls."""
        await self._started.acquire()
        try:
            await _ask(self._agent, turns)
        finally:
            self._stopped.release()

    async def advance(self) -> float:
        """Return the seconds until the next model call, or the end."""
        began = time.perf_counter()
        self._started.release()
        await self._stopped.acquire()
        return time.perf_counter() - began

    async def _reply(self, request: httpx2.Request) -> httpx2.Response:
        self._stopped.release()
        await self._started.acquire()
        return httpx2.Response(200, json=_completion(request))


class Workload:
    """Builds the agent, and runs it on one event loop. A system's handler calls `ask`.

    Attributes:
        began: When the current command began, by `time.perf_counter`.
    """

    def __init__(self) -> None:
        self.began = 0.0
        self._seen, self._bare = Seen(), BareAgent()
        self._answers: SimpleQueue[tuple[float, Any]] = SimpleQueue()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def build(
        self,
        as_step: Callable[[Tool], Tool] = lambda tool: tool,
        capabilities: Sequence[object] = (),
        connect: Callable[..., Any] = httpx2.AsyncClient,
    ) -> Any:
        """Return the agent. `connect` takes a `transport`, and returns the HTTP client."""

        async def counted(query: str) -> str:
            self._seen.tool_runs += 1
            return await search(query)

        counted.__name__ = search.__name__
        return _build(connect(transport=httpx2.MockTransport(self._reply)), as_step(counted), capabilities)

    async def ask(self, agent: Any, turns: int) -> None:
        result = await _ask(agent, turns)
        self._answers.put((time.perf_counter(), result))

    def submit(self, work: Coroutine[Any, Any, Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def serve(
        self,
        start: Callable[[int], Coroutine[Any, Any, object]],
        resume: Callable[[], Coroutine[Any, Any, object]],
        **commands: Callable[..., object],
    ) -> None:
        """Serve the commands. `start` and `resume` may return before the agent has finished."""

        def run(turns: int) -> dict[str, Any]:
            bare = self.submit(self._bare.run(turns))
            seen = self._measure(start(turns))
            seen.bare_seconds += self.submit(self._bare.advance()).result()
            bare.result()
            return asdict(seen)

        serve_commands(run=run, resume=lambda: asdict(self._measure(resume())), **commands)

    def _measure(self, work: Coroutine[Any, Any, object]) -> Seen:
        seen = self._seen = Seen()
        self.began = time.perf_counter()
        self.submit(work).result(_TIMEOUT_SECONDS)
        ended, result = self._answers.get(timeout=_TIMEOUT_SECONDS)
        parts = [part for message in result.all_messages() for part in message.parts]
        said = [getattr(part, "content", None) or part.args for part in parts]
        seen.seconds, seen.answer = ended - self.began - seen.bare_seconds, result.output
        seen.conversation = hashlib.sha256(json.dumps(said).encode()).hexdigest()
        return seen

    async def _reply(self, request: httpx2.Request) -> httpx2.Response:
        seen, completion = self._seen, _completion(request)
        seen.bare_seconds += await self._bare.advance()
        seen.calls += 1
        seen.input_tokens += completion["usage"]["prompt_tokens"]
        seen.output_tokens += completion["usage"]["completion_tokens"]
        return httpx2.Response(200, json=completion)
