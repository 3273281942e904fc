"""The service's front end. Run it with `uvicorn service.web:app`."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse

import runstate

from .database import query
from .jobs import Question, research

app = FastAPI()
REQUEST = "/customers/{customer}/requests/{id}"  # a real service takes the customer from its login
STATUSES = {  # after any other error of the SDK, the client should retry
    runstate.ConfigError: 400,
    runstate.ValidationError: 400,
    runstate.NotFoundError: 404,
    runstate.ResultTooLargeError: 413,
}
CAPS: dict[str | None, str] = {
    "per-customer": "The account {key} needs a top-up.",
    "per-request": "The request has reached its spending limit.",
}


async def find(customer: str, id: str) -> tuple[runstate.Runstate, runstate.Job[str]]:
    if not (row := query("SELECT run, job FROM requests WHERE customer = ? AND id = ?", customer, id)):
        raise HTTPException(404, "no such request")
    job = research.job(row[1])
    await job.astatus()  # raises NotFoundError once the request has been purged
    return runstate.run(id=row[0]), job


Found = Annotated[tuple[runstate.Runstate, runstate.Job[str]], Depends(find)]


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.put(REQUEST, status_code=202)
async def submit(customer: str, id: str, text: Annotated[str, Body(embed=True, max_length=2000)]) -> None:
    request = runstate.child("research", key=f"{customer}/{id}", tags={"customer": customer}, deadline="7d")
    with runstate.use(request):
        job = await research.asend(Question(customer=customer, text=text))
    query("INSERT OR IGNORE INTO requests VALUES (?, ?, ?, ?, 0)", customer, id, await request.arun_id(), job.id)


@app.get(REQUEST + "/events", response_class=EventSourceResponse)
async def follow(found: Found) -> AsyncIterator[dict[str, str]]:
    request, job = found
    if (await job.astatus()).state != "failed":
        async for event in job.aevents():
            yield event.data
    try:
        report = await job.aresult(timeout=0)
    except runstate.TimeoutError:
        return  # it has just been retried, and the browser reconnects
    except runstate.StoppedError:
        yield {"error": "The request was cancelled."}
    except runstate.TaskFailedError as error:
        yield {"failure": CAPS.get(error.budget, "Something went wrong.").format(key=error.key)}
    else:
        await request.afinish()  # only after a success, because a finished run cannot be retried
        yield {"report": report}


@app.post(REQUEST + "/approval", status_code=202)
async def approve(found: Found) -> None:
    request, job = found
    query("UPDATE requests SET approved = 1 WHERE run = ?", await request.arun_id())
    await job.awake()


@app.delete(REQUEST, status_code=202)
async def cancel(found: Found) -> None:
    request, _ = found
    await request.astop()


@app.post("/customers/{customer}/retry", status_code=202)  # call it after a top-up
async def retry(customer: str) -> int:
    return await research.aretry_failed(tag=f"customer={customer}")


@app.exception_handler(runstate.RunstateError)
def report_error(_: Request, error: runstate.RunstateError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, STATUSES.get(type(error), 503))
