"""An agent with a meter and a budget. The plain queue `copy` cheaply fills a batch that is then resumed."""

import os
from collections.abc import Iterator
from functools import partial
from typing import Any

import runstate
from ops.bench.batch.programs import work
from ops.bench.jobs.programs.protocol import report_ready, run

meter = runstate.llm.Meter("openai", provider="openai", rpm=1_000_000, tpm=1_000_000_000, budget="1000")
meter.instrument(os.environ["OPENAI_BASE_URL"])
chat = work.connect()
look_up = runstate.step(work.look_up)


@runstate.agent("grade", concurrency=work.CONCURRENCY)
async def grade(review: str) -> str:
    return await work.grade(review, chat, look_up)


@runstate.queue("copy", concurrency=work.CONCURRENCY)
async def copy(review: str) -> str:
    return review[: work.MAX_TOKENS]


def caller() -> None:
    def map_rows(queue: runstate.Queue[Any, Any], name: str, reviews: list[str]) -> Iterator[tuple[int, Any]]:
        return ((row.index, row.error or row.result) for row in queue.map(reviews, name=name))

    work.serve_batches(grade=partial(map_rows, grade), copy=partial(map_rows, copy))


def worker() -> None:
    report_ready()
    runstate.serve()


if __name__ == "__main__":
    run(caller, worker)
