"""Jobs with the state of feature level 8. A baseline runs this file to write them, and this build then checks them.

It must therefore use only the public API of version 0.6.0. Its one argument is `write` or `leave a hook`.
"""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager, suppress

import httpx

import runstate


def connect(variables, **options):
    space = {"api_key": variables["RUNSTATE_API_KEY"], "space_id": variables["RUNSTATE_SPACE_ID"]}
    return runstate.Runstate(run="nightly", endpoints=variables["RUNSTATE_ENDPOINTS"], **space, **options)


async def read_task(variables, job, suffix=""):
    """Read from the HTTP API what the SDK does not show."""
    node = variables["RUNSTATE_ENDPOINTS"].split(",")[0]
    url = f"{node}/v1/spaces/{variables['RUNSTATE_SPACE_ID']}/tasks/{job.id}{suffix}"
    async with httpx.AsyncClient(trust_env=False, timeout=30) as http:
        response = await http.get(url, headers={"authorization": f"Bearer {variables['RUNSTATE_API_KEY']}"})
    return response.raise_for_status().json()


@asynccontextmanager
async def serving(rs, *queues):
    stop = asyncio.Event()
    worker = asyncio.create_task(rs.aserve(queues=queues, signal=stop, handle_signals=False))
    try:
        yield
    finally:
        stop.set()
        await worker


async def wait_state(job, state):
    while (await job.astatus()).state != state:
        await asyncio.sleep(0.05)


async def wait_field(variables, job, suffix, field):
    while field not in await read_task(variables, job, suffix):
        await asyncio.sleep(0.05)


# ---------------------------------------------------------------------- failure hooks


def define_bookings(rs, build, released=None):
    """Without `released`, the worker lacks the hook's code."""

    async def reserve(trip):
        return build

    async def book(trip):
        seat = await runstate.step(reserve)(trip)
        if build == "old" or trip == "sold out":
            raise runstate.NonRetryableError("sold out")
        return seat

    async def release(failure):
        released[failure.input] = [step.content.result for step in failure.steps]

    bookings = rs.agent("bookings", book, key=str)
    if released is not None:
        bookings.on_failure(release, undo=True)
    return bookings


async def write_undone_job(rs, variables):
    bookings = define_bookings(rs, "old", {})
    async with serving(rs, bookings):
        await wait_field(variables, await bookings.asend("undone"), "/steps", "undone")


async def leave_hook(variables):
    with connect(variables) as rs:
        bookings = define_bookings(rs, "old")
        async with serving(rs, bookings):
            await wait_state(await bookings.asend("pending"), "failed")


async def check_hooks(rs, variables, is_imported):
    plain = define_bookings(rs, "new")  # which declares no hook, so only the stored setting can start one
    sold_out = await plain.asend("sold out")
    async with serving(rs, plain):
        await wait_state(sold_out, "failed")
    released = {}
    bookings = define_bookings(rs, "new", released)
    async with serving(rs, bookings):
        await wait_field(variables, sold_out, "/steps", "undone")
        for trip in ["undone"] if is_imported else ["undone", "pending"]:
            job = await bookings.asend(trip)
            await wait_field(variables, job, "/steps", "undone")
            assert await (await job.aretry()).aresult() == "new", "the retry must start over"
    assert released == {"sold out": ["new"]} | ({} if is_imported else {"pending": ["old"]}), released


# ---------------------------------------------------------------------- builds


def define_returns(rs, build, *, can_replay=True):
    async def look_up(order):
        return build

    async def take_back(order):
        if not can_replay:
            raise KeyError("no such tool")
        return [await runstate.step(look_up)(order), await runstate.areceive("ok")]

    return rs.agent("returns", take_back, key=str, attempts=1)


async def write_declined_job(variables):
    with connect(variables, build="v1") as first, connect(variables, build="v2") as second:
        returns = define_returns(first, "old")
        job = await returns.asend(17)
        async with serving(first, returns):
            await wait_state(job, "delayed")
        await job.asend("ok", "approved")
        async with serving(second, define_returns(second, "old", can_replay=False)):
            await wait_field(variables, job, "", "declinedBy")


async def check_declined_job(variables, is_imported):
    """An export omits the builds that have declined a job. A worker for leftovers takes no other job."""
    with connect(variables, build="v1", leftovers=not is_imported) as rs:
        returns = define_returns(rs, "new")
        job = await returns.asend(17)
        assert (await read_task(variables, job)).get("declinedBy") == (None if is_imported else ["v2"])
        async with serving(rs, returns):
            assert await job.aresult() == ["old", "approved"]


# ---------------------------------------------------------------------- streams, withdrawn waits and kept inputs


def define_helpdesk(rs, build):
    """Return the queues of a lead, and of the sub-agent that it hides from its stream."""
    tool = {"index": 0, "id": "call_1", "type": "function", "function": {"name": "consult", "arguments": "{}"}}

    def respond(request):
        calls = {} if b"tool_call_id" in request.content else {"tool_calls": [tool]}
        message = {"reasoning_content": f"{build} thought", "content": f"{build} text", **calls}
        usage = {"prompt_tokens": 10, "completion_tokens": 5}
        chunk = {"model": "gpt-4o", "usage": usage, "choices": [{"delta": message, "finish_reason": "stop"}]}
        content = httpx.ByteStream(f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n".encode())
        return httpx.Response(200, headers={"content-type": "text/event-stream"}, stream=content)

    meter = runstate.llm.Meter("helpdesk", runstate=rs)
    model = httpx.AsyncClient(transport=meter.async_transport(httpx.MockTransport(respond)))

    async def chat(*messages):
        response = await model.post(
            "http://127.0.0.1/v1/chat/completions", json={"model": "gpt-4o", "messages": messages, "stream": True}
        )
        chunk = json.loads(response.text.splitlines()[0].removeprefix("data: "))
        return {"role": "assistant", **chunk["choices"][0]["delta"]}

    async def advise(ticket):
        advice = await runstate.areceive("advice")
        with runstate.part("hidden") as write:
            write(advice)
        return advice

    async def consult(ticket):
        with runstate.use(rs.child("consultation")):  # without a key, so an import needs the run's marker
            return await clerks.agather([ticket])

    async def help_with(ticket):
        asked = asyncio.Event()

        async def notify(_):
            asked.set()

        async def check_stock():
            await asked.wait()
            raise LookupError("out of stock")

        with suppress(LookupError):
            async with asyncio.TaskGroup() as group:
                group.create_task(runstate.aask("Ship it?", notify=notify))
                group.create_task(runstate.step(check_stock)())
        question = {"role": "user", "content": ticket}
        reply = await chat(question)
        (advice,) = await runstate.step(consult, stream=False)(ticket)
        answer = await chat(question, reply, {"role": "tool", "tool_call_id": tool["id"], "content": advice})
        return [reply["content"], answer["content"]]

    clerks = rs.agent("clerks", advise, stream=True)
    stream = {"reasoning": True, "tools": True}
    return rs.agent("helpdesk", help_with, key=str, stream=stream, pause_after=0, keep_history="1d"), clerks


async def find_clerk(clerks):
    while not (waiting := await clerks.awaiting()):
        await asyncio.sleep(0.05)
    (only,) = waiting
    return only.job


def define_tickets(rs):
    async def close(ticket):
        await runstate.step(asyncio.sleep)(0)

    return rs.agent("tickets", close, key=str, keep_history="1d")


async def write_helpdesk(rs):
    helpdesk, clerks = define_helpdesk(rs, "old")
    tickets = define_tickets(rs)
    async with serving(rs, helpdesk, clerks, tickets):
        job = await helpdesk.asend("Where is my order?")
        await wait_state(await find_clerk(clerks), "delayed")
        await wait_state(job, "delayed")
        await tickets.acall({"order": 2**63})


async def check_helpdesk(rs, variables, is_imported):
    ticket = await define_tickets(rs).asend({"order": 2**63})
    assert (await read_task(variables, ticket, "/steps?bodies=true"))["input"] == {"order": 2**63}
    helpdesk, clerks = define_helpdesk(rs, "new")
    job = await helpdesk.asend("Where is my order?")
    async with serving(rs, helpdesk, clerks):
        await (await find_clerk(clerks)).asend("advice", "wait")
        assert await job.aresult() == ["old text", "new text"]
    assert [step.state for step in await job.asteps() if step.kind == "wait"] == ["withdrawn"]
    pieces = [piece async for piece in job.astream(reasoning=True, tools=True) if piece.kind != "question"]
    shown = [piece.text if piece.kind in ("reasoning", "model") else piece.kind for piece in pieces]
    earlier = (
        ["incomplete"] if is_imported else ["old thought", "old text", "tool", "tool-result"]
    )  # an export omits streams
    assert shown == [*earlier, "new thought", "new text"], shown


async def write(variables):
    with connect(variables) as rs:
        await write_undone_job(rs, variables)
        await write_helpdesk(rs)
    await write_declined_job(variables)


async def check(variables, *, is_imported):
    with connect(variables) as rs:
        await check_hooks(rs, variables, is_imported)
        await check_helpdesk(rs, variables, is_imported)
    await check_declined_job(variables, is_imported)


if __name__ == "__main__":
    asyncio.run({"write": write, "leave a hook": leave_hook}[sys.argv[1]](os.environ))
