"""A FastAPI application that runs a worker beside its routes. See ops/docs/workers.md.

    uvicorn fastapi_worker:app

On SIGTERM, uvicorn finishes its requests, and the lifespan then waits for the running jobs.
"""

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

import runstate


@runstate.queue("summaries", concurrency=8)
async def summarize(text: str) -> str:
    await asyncio.sleep(1)  # stands for a model call
    return text[:20]


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    stop = asyncio.Event()

    def stop_server(worker: object) -> None:
        """If the worker ends by itself, stop the server too, so that its supervisor restarts both."""
        if not stop.is_set():
            signal.raise_signal(signal.SIGTERM)

    worker = asyncio.create_task(runstate.aserve(signal=stop, shutdown_timeout="20s"))
    worker.add_done_callback(stop_server)
    yield
    stop.set()
    await worker


app = FastAPI(lifespan=lifespan)


@app.post("/summaries")
async def create_summary(text: str) -> dict[str, str]:
    job = await summarize.asend(text)
    return {"job": job.id}
