"""The cases in async Python. `cases.py` describes them."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import Any

import runstate
from ops.bench.features.programs import inputs
from ops.bench.features.programs.inputs import URL, Record, name, record, records, request, text
from ops.bench.features.programs.protocol import arounds, run_cases
from ops.bench.features.programs.scenes import CONCURRENCY, Queue, failed_jobs, wait_until_paused, waiting_jobs


async def echo(item: Record) -> Record:
    return item


@asynccontextmanager
async def serving(*queues: Queue) -> AsyncIterator[None]:
    stop = asyncio.Event()
    worker = asyncio.create_task(runstate.aserve(queues=queues, signal=stop))
    try:
        yield
    finally:
        stop.set()
        await worker


async def _time_calls(function: Callable[[Record], Awaitable[object]], size: int) -> None:
    async for _ in arounds():
        for item in records(size):
            await function(item)


async def _time_job(work: Callable[[list[Record]], Awaitable[object]], size: int, *others: Queue) -> None:
    @runstate.agent(name())
    async def agent(items: list[Record]) -> None:
        await work(items)

    async with serving(agent, *others):
        async for _ in arounds():
            await agent.acall(records(size))


async def send(size: int) -> None:
    await _time_calls(runstate.queue(name(), echo).asend, size)


async def gather(size: int) -> None:
    queue = runstate.queue(name(), echo, concurrency=CONCURRENCY)
    async with serving(queue):
        async for _ in arounds():
            items = records(size)
            assert await queue.agather(items) == items


async def subagents(size: int) -> None:
    agent = runstate.agent(name(), echo, concurrency=CONCURRENCY)
    await _time_job(agent.agather, size, agent)


async def steps(size: int) -> None:
    step = runstate.step(echo, name=name())

    async def work(items: list[Record]) -> None:
        for item in items:
            await step(item)

    await _time_job(work, size)


def _conversation(turns: int) -> Callable[[], Awaitable[None]]:
    client = inputs.meter().async_client(transport=inputs.provider())

    @runstate.step(name=name())
    async def search(arguments: str) -> str:
        return text(inputs.TOOL_RESULT_WORDS)

    async def converse() -> None:
        messages = [{"role": "user", "content": "Go."}]
        for _ in range(turns):
            message = (await client.post(URL, json=request(messages))).json()["choices"][0]["message"]
            messages += inputs.tool_turn(message, await search(message["tool_calls"][0]["function"]["arguments"]))

    return converse


async def turns(size: int) -> None:
    converse = _conversation(size)
    await _time_job(lambda _: converse(), 1)


async def resume(size: int) -> None:
    converse = _conversation(size)
    reached = asyncio.Semaphore(0)

    @runstate.agent(name(), replay_timeout="10m")
    async def agent(_: None) -> None:
        await converse()
        reached.release()
        await runstate.areceive("never")

    async with serving(agent):
        job = await agent.asend(None)
        await reached.acquire()
        async for _ in arounds(lambda: wait_until_paused(job)):
            await job.awake()
            await reached.acquire()
        await asyncio.to_thread(wait_until_paused, job)


async def stream(size: int) -> None:
    client = inputs.meter().async_client(transport=inputs.streaming_provider(size))

    @runstate.agent(name(), stream=True)
    async def answer(prompt: str) -> None:
        await client.post(URL, json=request([{"role": "user", "content": prompt}], stream=True))

    async with serving(answer):
        async for _ in arounds():
            job = await answer.asend(name())
            assert "".join([piece.text async for piece in job.astream()]).count(" ") == size


async def _finished_job(agent: Queue) -> runstate.Job[Any]:
    async with serving(agent):
        job = await agent.asend(None)
        await job.aresult()
    return job


async def _read_events(job: runstate.Job[Any], **options: Any) -> list[bytes]:
    body = b"".join([chunk async for chunk in runstate.sse(job, **options)])
    return [line.removeprefix(b"data:") for line in body.splitlines() if line.startswith(b"data:")]


async def sse(size: int) -> None:
    @runstate.agent(name(), stream=True)
    async def write_parts(_: None) -> None:
        for number in range(size):
            with runstate.part(f"note {number}") as write:
                write(text(20))

    job = await _finished_job(write_parts)
    async for _ in arounds():
        assert len(await _read_events(job, format="ai-sdk")) > size


async def ag_ui(size: int) -> None:
    client = inputs.meter().async_client(transport=inputs.streaming_provider(3))

    async def take_turns(first: int) -> None:
        messages = [{"role": "user", "content": f"Task {first}."}]
        for _ in range(first, size, CONCURRENCY):
            response = await client.post(URL, json=request(messages, stream=True))
            call_event = next(line for line in response.text.splitlines() if '"function"' in line)
            delta = json.loads(call_event.removeprefix("data:"))["choices"][0]["delta"]
            messages[1:] = inputs.tool_turn({"role": "assistant", **delta}, "Found.")

    @runstate.agent(name(), stream={"tools": True})
    async def agent(_: None) -> None:
        await asyncio.gather(*map(take_turns, range(CONCURRENCY)))  # only to shorten the setup

    job = await _finished_job(agent)
    run: Record = {"threadId": "thread", "runId": "run", "messages": []}
    run["messages"] = _page_of(await _read_events(job, format="ag-ui", request=run))
    assert sum("toolCalls" in message for message in run["messages"]) == size
    async for _ in arounds():
        assert len(await _read_events(job, format="ag-ui", request=run)) == 2  # the page lacks nothing


def _page_of(events: list[bytes]) -> list[Record]:
    """Return the messages that a client of AG-UI has after these events."""
    page: dict[str, Record] = {}
    for event in map(json.loads, events):
        message_id = event.get("parentMessageId") or event.get("messageId")
        empty = {"id": message_id, "role": "assistant", "content": ""}
        match event["type"]:
            case "TEXT_MESSAGE_CONTENT":
                page.setdefault(message_id, empty)["content"] += event["delta"]
            case "TOOL_CALL_START":
                page.setdefault(message_id, empty)["toolCalls"] = [{"id": event["toolCallId"]}]
            case "TOOL_CALL_RESULT":
                page[message_id] = {**empty, "role": "tool", "toolCallId": event["toolCallId"]}
    return list(page.values())


async def messages(size: int) -> None:
    @runstate.agent(name())
    async def agent(_: Record) -> int:
        return len([await runstate.areceive("note") for _ in range(size)])

    async with serving(agent):
        async for _ in arounds():
            job = await agent.asend(record())
            for item in records(size):
                await job.asend("note", item)
            assert await job.aresult() == size


async def questions(size: int) -> None:
    @runstate.agent(name(), concurrency=CONCURRENCY)
    async def agent(item: Record) -> bool:
        return await runstate.aask(item) is True

    async with serving(agent):
        async for _ in arounds():
            jobs = [await agent.asend(item) for item in records(size)]
            while len(asked := await agent.aquestions()) < size:
                await asyncio.sleep(0.01)
            for question in asked:
                await question.aanswer(True)
            assert all([await job.aresult() for job in jobs])


async def check_replay(size: int) -> None:
    queue = await asyncio.to_thread(waiting_jobs, size)
    async for _ in arounds():
        assert (await runstate.acheck_replay(queues=[queue], progress=False)).ok


async def failed(size: int) -> None:
    queue = await asyncio.to_thread(failed_jobs, size)
    async for _ in arounds():
        assert len(await queue.afailed()) == size


async def once(size: int) -> None:
    await _time_calls(runstate.once(echo, name=name()), size)


async def claims(size: int) -> None:
    run = await runstate.AsyncRunstate().scopes.join(name())
    async for _ in arounds():
        for _ in range(size):
            async with run.claim(name()):
                pass


async def quotas(size: int) -> None:
    await _time_calls(runstate.slots(name(), max=10)(runstate.limit(name(), max=1_000_000, per="minute")(echo)), size)


async def budgets(size: int) -> None:
    await _time_calls(runstate.budget(name(), reserve=0.02, cost=lambda _: 0.01, limit=1_000_000)(echo), size)


async def events(size: int) -> None:
    async for _ in arounds():
        kind = name()
        items = records(size)
        for item in items:
            await runstate.aemit(kind, item)
        async for event in runstate.aevents(types=[kind], after="start"):
            if event.data == items[-1]:
                break


async def timers(size: int) -> None:
    await _time_calls(lambda _: runstate.asleep(name(), until=datetime.now(UTC)), size)


async def barriers(size: int) -> None:
    await _time_calls(lambda _: runstate.atogether(name(), 1), size)


async def runs(size: int) -> None:
    async for _ in arounds():
        parent = runstate.child(name())
        for _ in range(size):
            await parent.child("request", key=name(), tags={"customer": name()}).arun_id()
        await parent.astop()


async def values(size: int) -> None:
    queue = runstate.queue(name(), echo)
    rows = records(size)
    async with serving(queue):
        async for _ in arounds():
            assert len((await queue.acall({"name": name(), "rows": rows}))["rows"]) == size


async def payloads(size: int) -> None:
    await values(size)


if __name__ == "__main__":
    run_cases(globals())
