"""Stream answers through the OpenAI client, and print this process's CPU microseconds per token.

    python -m ops.bench.streams.tokens {agent,plain} PROVIDER_URL ANSWERS TOKENS

With `agent`, each answer is a job of a streaming agent with a metered client. With `plain`, the SDK is not involved.
"""

import asyncio
import json
import sys
import time

import uvloop
from openai import AsyncOpenAI

import runstate
from chaos.testbed.llm_provider import BEHAVIOR_HEADER
from ops.bench.jobs.programs.answers import TOKEN_SECONDS, Answer
from ops.bench.jobs.workload import WrongResult


class Window:
    """Lasts from the moment when all answers have begun until the first has had all its tokens."""

    def __init__(self, answers: int) -> None:
        self.tokens = 0
        self._missing = answers
        self._marks: list[tuple[float, int]] = []

    def note_start(self) -> None:
        self._missing -= 1
        if self._missing == 0:
            self._marks.append((time.process_time(), self.tokens))

    def note_end(self) -> None:
        if self._missing > 0:
            raise WrongResult("an answer has ended before all had begun")
        self._marks.append((time.process_time(), self.tokens))

    def microseconds_per_token(self) -> float:
        (began, before), (ended, after) = self._marks[:2]
        return 1e6 * (ended - began) / (after - before)


async def read(client: AsyncOpenAI, answer: Answer, window: Window) -> None:
    behavior = {
        "text": answer.text(),
        "output_tokens": answer.tokens,
        "tokens_per_chunk": 1,
        "chunk_delay_seconds": TOKEN_SECONDS,
    }
    chunks = await client.chat.completions.create(
        model="gpt-4o",
        messages=[{"role": "user", "content": "Hello"}],
        max_tokens=answer.tokens,
        stream=True,
        extra_headers={BEHAVIOR_HEADER: json.dumps(behavior)},
    )
    window.note_start()
    texts = []
    async for chunk in chunks:
        texts.append(chunk.choices[0].delta.content or "")
        window.tokens += 1
        if len(texts) == answer.tokens:
            window.note_end()
    if "".join(texts) != answer.text():
        raise WrongResult(f"the client has other text for {answer}")


async def read_in_agents(client: AsyncOpenAI, answers: list[Answer], window: Window) -> None:
    @runstate.agent("tokens", concurrency=len(answers), stream=True, attempts=1)
    async def handle(number: int) -> None:
        await read(client, answers[number], window)

    jobs = [await handle.asend(answer.number) for answer in answers]
    serving = asyncio.create_task(runstate.aserve(handle_signals=False))
    for job, answer in zip(jobs, answers, strict=True):
        await job.aresult()
        if "".join([piece.text async for piece in job.astream()]) != answer.text():
            raise WrongResult(f"the stream has other text for {answer}")
    await runstate.afinish()
    await serving


async def main(kind: str, url: str, count: int, tokens: int) -> float:
    answers = [Answer(0, number, tokens, 5, 0, url) for number in range(count)]
    window = Window(count)
    if kind == "agent":
        runstate.llm.Meter("openai", provider="openai", budget="100000").instrument(f"{url}/v1")
    async with AsyncOpenAI(base_url=f"{url}/v1", api_key="test") as client:
        if kind == "agent":
            await read_in_agents(client, answers, window)
        else:
            await asyncio.gather(*(read(client, answer, window) for answer in answers))
    return window.microseconds_per_token()


if __name__ == "__main__":
    print(uvloop.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))))
