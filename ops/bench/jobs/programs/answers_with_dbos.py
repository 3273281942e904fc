"""Answers as DBOS workflows. As in DBOS's guide to streaming, a step writes the stream and the workflow closes it."""

import asyncio
import time
from typing import Any

import httpx2
from dbos import DBOS, DBOSClient

from ops.bench.jobs.programs import dbos_setup
from ops.bench.jobs.programs.answers import HTTP_OPTIONS, Answer, Pieces, Source, serve_readers, serve_source
from ops.bench.jobs.programs.protocol import run

_QUEUE = "answers"
_KEY = "tokens"
_BATCH_SECONDS = 0.1
_READER_CONNECTIONS = 20  # as many as a worker has
_THREADS = 16  # fewer than the connections, so that writes wait in order instead of competing for the pool


def caller(url: str) -> None:
    # Without notifications, each reader would poll once a second.
    client = DBOSClient(
        system_database_url=url,
        application_name=dbos_setup.APPLICATION,
        use_listen_notify=True,
        system_database_pool_size=_READER_CONNECTIONS,
    )

    async def submit(answer: Answer) -> Pieces:
        handle = await client.enqueue_async({"queue_name": _QUEUE, "workflow_name": "answer"}, list(answer))
        return ((_KEY, text, False) async for text in client.read_stream_async(handle.workflow_id, _KEY))

    serve_readers(submit)


async def _write_batches(tokens: asyncio.Queue[str | None]) -> None:
    """Batch as runstate does: the first token goes at once, and a slow write makes the next one larger."""
    while True:
        batch = [await tokens.get()]
        began = time.monotonic()
        batch += [tokens.get_nowait() for _ in range(tokens.qsize())]
        if text := "".join(filter(None, batch)):
            await DBOS.write_stream_async(_KEY, text)
        if batch[-1] is None:
            return
        if text:
            await asyncio.sleep(began + _BATCH_SECONDS - time.monotonic())


def worker(url: str) -> None:
    source = Source(httpx2.AsyncClient(**HTTP_OPTIONS))

    async def stream(fields: list[Any]) -> None:
        tokens = asyncio.Queue[str | None]()
        async with asyncio.TaskGroup() as group:
            group.create_task(_write_batches(tokens))
            await source.produce(Answer(*fields), tokens.put_nowait)
            tokens.put_nowait(None)

    async def answer(fields: list[Any]) -> None:
        await step(fields)
        await DBOS.close_stream_async(_KEY)

    async def launch() -> None:
        DBOS.launch()
        await DBOS.register_queue_async(_QUEUE)

    dbos_setup.configure(url, threads=_THREADS)
    step = DBOS.step(name="stream")(stream)
    DBOS.workflow(name="answer")(answer)
    serve_source(source, launch)


if __name__ == "__main__":
    run(caller, worker)
