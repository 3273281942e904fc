"""The service's front end. Run it with `uvicorn service.web:app`."""

import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse

import runstate

from .jobs import Question, research

app, cluster = FastAPI(), runstate.AsyncRunstate()
db = sqlite3.connect(os.environ.get("SERVICE_DATABASE", "service.db"), isolation_level=None)
db.execute("CREATE TABLE IF NOT EXISTS requests (customer, id, run, job, PRIMARY KEY (customer, id))")
REQUEST = "/customers/{customer}/requests/{id}"  # a real service takes the customer from its login
STATUSES = {  # after any other error of the SDK, the client should retry
    runstate.ConfigError: 400,
    runstate.ValidationError: 400,
    runstate.NotFoundError: 404,
    runstate.ConflictError: 409,
    runstate.ResultTooLargeError: 413,
}
CAPS: dict[str | None, str] = {
    "per-customer": "The account {key} needs a top-up.",
    "per-request": "The request has reached its spending limit.",
}


@app.put(REQUEST, status_code=202)
async def submit(customer: str, id: str, text: Annotated[str, Body(embed=True, max_length=2000)]) -> None:
    request = runstate.child("research", key=f"{customer}/{id}", tags={"customer": customer}, deadline="7d")
    with runstate.use(request):
        job = await research.asend(Question(customer=customer, text=text))
    db.execute("INSERT OR IGNORE INTO requests VALUES (?, ?, ?, ?)", (customer, id, await request.arun_id(), job.id))


async def find(customer: str, id: str) -> tuple[str, runstate.Job[str]]:
    if row := db.execute("SELECT run, job FROM requests WHERE customer = ? AND id = ?", (customer, id)).fetchone():
        return row[0], research.job(row[1])
    raise HTTPException(404, "no such request")


Found = Annotated[tuple[str, runstate.Job[str]], Depends(find)]


@app.get(REQUEST)
async def show(found: Found) -> dict[str, Any]:
    run, job = found
    view: dict[str, Any] = {"steps": await job.asteps(), "draft": None, "cost": "0"}
    for question in await job.aquestions():
        view |= {"draft": question.data["text"], "draft_id": question.id}
    with suppress(runstate.NotFoundError):  # the service's first model call creates the budget
        view["cost"] = (await cluster.scope(run).budget("per-request").status(key=run))["spent"]
    try:
        return {**view, "report": await job.aresult(timeout=0)}
    except runstate.TimeoutError:
        return view
    except runstate.StoppedError:
        return {**view, "error": "The request was cancelled."}
    except runstate.TaskFailedError as error:
        return {**view, "failure": CAPS.get(error.budget, "Something went wrong.").format(key=error.key)}


@app.post(REQUEST + "/approval", status_code=202)
async def approve(
    found: Found, text: Annotated[str, Body(max_length=10_000)], draft_id: Annotated[str | None, Body()] = None
) -> None:
    for question in await found[1].aquestions():
        if draft_id in (question.id, None):
            return await question.aanswer({"text": text})
    raise HTTPException(409, "this draft is not waiting for an approval")


@app.delete(REQUEST, status_code=202)
async def cancel(found: Found) -> None:
    await runstate.run(id=found[0]).astop()


@app.post("/customers/{customer}/retry", status_code=202)  # call it after a top-up
async def retry(customer: str) -> int:
    return await research.aretry_failed(tag=f"customer={customer}")


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.exception_handler(runstate.RunstateError)
def report_error(_: Request, error: runstate.RunstateError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, STATUSES.get(type(error), 503))
