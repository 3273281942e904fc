"""The service's front end. Run it with `uvicorn service.web:app`."""

import json
import sqlite3
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from fastapi import Body, Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

import runstate

from . import store
from .jobs import research
from .store import ChatMessage

app = FastAPI()
cluster = runstate.AsyncRunstate()
db = store.db  # for routes of your own
REQUEST = "/customers/{customer}/requests/{id}"  # a real service takes the customer from its login
STATUSES = {  # after any other error of the SDK, the client should retry
    runstate.ConfigError: 400,
    runstate.ValidationError: 400,
    runstate.NotFoundError: 404,
    runstate.ConflictError: 409,
    runstate.StoppedError: 410,
    runstate.ResultTooLargeError: 413,
}
CAPS: dict[str | None, str] = {
    "per-customer": "The account {key} needs a top-up.",
    "per-request": "The request has reached its spending limit.",
}


def chat_run(customer: str, chat: str) -> runstate.Runstate:
    return runstate.child("chat", key=f"{customer}/chats/{chat}", tags={"customer": customer}, deadline="30d")


async def offer(turn: store.Turn, message: ChatMessage) -> bool:
    job = research.job(turn.job, within=chat_run(message.customer, message.chat))
    try:
        return await job.aoffer("follow-up", message, key=message.id)
    except runstate.NotFoundError:  # the turn has been deleted
        return False


@app.put(REQUEST, status_code=202)
async def submit(
    customer: str, id: str, text: Annotated[str, Body(embed=True, max_length=2000, pattern=r"\S")], chat: str = ""
) -> None:
    row = store.add(ChatMessage(customer=customer, text=text, id=id, chat=chat or id))
    message = ChatMessage(**row)
    if row["job"]:
        return  # the page has sent the message again
    turn = store.last_turn_before(message)
    if not (turn and await offer(turn, message)):
        request = chat_run(customer, message.chat).child("research", key=f"{customer}/{id}")
        with runstate.use(request):
            job = await research.asend(message, key=id)
        turn = store.Turn(await request.arun_id(), job.id)
    store.set_turn(message, turn)


class FoundTurn(NamedTuple):
    """The turn that answers the message in a route's path."""

    run_id: str
    job: runstate.Job[str]


async def find(customer: str, id: str) -> FoundTurn:
    row = store.get(customer, id)
    if row is None or row["job"] is None:
        raise HTTPException(404, "no such request")
    return FoundTurn(row["run"], research.job(row["job"], within=chat_run(customer, row["chat"])))


Found = Annotated[FoundTurn, Depends(find)]


@app.get(REQUEST + "/stream")
async def stream(found: Found, last_event_id: Annotated[str | None, Header()] = None) -> StreamingResponse:
    body = runstate.sse(found.job, after=last_event_id, tools=True, status=True)
    return StreamingResponse(body, headers=runstate.SSE_HEADERS)


@app.post(REQUEST + "/approval", status_code=202)
async def approve(
    found: Found, text: Annotated[str, Body(max_length=10_000)], draft_id: Annotated[str | None, Body()] = None
) -> None:
    for question in await found.job.aquestions():
        if draft_id in (question.id, None):
            return await question.aanswer({"text": text})
    raise HTTPException(409, "this draft is not waiting for an approval")


@app.delete(REQUEST, status_code=202)
async def cancel(customer: str, found: Found) -> None:
    if store.is_publishing(customer, found.run_id) and (await found.job.astatus()).state != "failed":
        raise HTTPException(409, "It is too late to stop, because the report is being published.")
    await runstate.run(id=found.run_id).astop()


def explain(error: runstate.TaskFailedError) -> str:
    return CAPS.get(error.budget, "Something went wrong.").format(key=error.key)


async def show_message(row: sqlite3.Row) -> dict[str, Any]:
    """Until a message has its reply, add the state of its job. Each retry of that job has a new `generation`."""
    view = {**row, "notes": json.loads(row["notes"] or "[]")}
    if row["job"] is None or row["draft"] is not None:
        return view
    job = research.job(row["job"], within=chat_run(row["customer"], row["chat"]))
    try:
        status = await job.astatus()
        view |= {"state": status.state, "generation": status.id}
        if status.state == "failed":
            await job.aresult(timeout=0)
    except runstate.TaskFailedError as error:
        view["failure"] = explain(error)
    except runstate.TimeoutError:  # it has just been retried
        view["state"] = "waiting"
    except runstate.NotFoundError:
        view["state"] = "deleted"
    return view


@app.get("/customers/{customer}/chats/{chat}")
async def show_chat(customer: str, chat: str) -> dict[str, Any]:
    run = chat_run(customer, chat)
    messages = [await show_message(row) for row in store.messages(customer, chat)]
    cost = await run.aspent("per-customer") if messages else 0  # a chat gets its run with its first message
    view = {"messages": messages, "cost": str(cost)}
    if cost:
        account = await cluster.scope(await run.arun_id()).budget("per-customer").status(key=customer)
        view |= {"spent": account["spent"], "cap": account["limit"]}
    return view


@app.get(REQUEST)
async def show(found: Found) -> dict[str, Any]:
    cost = await runstate.run(id=found.run_id).aspent("per-request")
    view: dict[str, Any] = {"steps": await found.job.asteps(), "draft": None, "cost": str(cost)}
    for question in await found.job.aquestions():
        view |= {"draft": question.data["text"], "draft_id": question.id}
    try:
        return {**view, "report": await found.job.aresult(timeout=0)}
    except runstate.TimeoutError:
        return view
    except runstate.StoppedError:
        return {**view, "error": "The request was cancelled."}
    except runstate.TaskFailedError as error:
        return {**view, "failure": explain(error)}


@app.post("/customers/{customer}/retry", status_code=202)  # call it after a top-up
async def retry(customer: str) -> int:
    return await research.aretry_failed(tag=f"customer={customer}")


@app.get("/")
def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("page.html"))


@app.exception_handler(runstate.RunstateError)
def report_error(_: Request, error: runstate.RunstateError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, STATUSES.get(type(error), 503))
