"""Answers as agents with `stream=True`. The meter streams the mock's tokens, and `part` those of the worker."""

import asyncio
from typing import Any

import runstate
from ops.bench.jobs.programs.answers import HTTP_OPTIONS, Answer, Pieces, Source, serve_readers, serve_source
from ops.bench.jobs.programs.protocol import run

_QUEUE = "answers"
_CONCURRENCY = 10_000  # more than any load


def caller() -> None:
    queue = runstate.agent(_QUEUE)

    async def submit(answer: Answer) -> Pieces:
        job = await queue.asend(list(answer))
        return ((piece.part, piece.text, piece.reset) async for piece in job.astream())

    serve_readers(submit)


def worker() -> None:
    meter = runstate.llm.Meter("openai", provider="openai", budget="100000")
    source = Source(meter.async_client(**HTTP_OPTIONS))

    @runstate.agent(_QUEUE, concurrency=_CONCURRENCY, stream=True)
    async def handle(fields: list[Any]) -> None:
        answer = Answer(*fields)
        if answer.provider_url:
            await source.produce(answer, lambda token: None)
        else:
            with runstate.part("answer") as write:
                await source.produce(answer, write)

    async def launch() -> asyncio.Task[None]:
        return asyncio.create_task(runstate.aserve(handle_signals=False))

    serve_source(source, launch)


if __name__ == "__main__":
    run(caller, worker)
