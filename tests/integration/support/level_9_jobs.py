"""Jobs with the state of feature level 9. A baseline runs this file to write them, and this build then checks them.

It must therefore use only the public API of version 0.7.0, and what `level_8_jobs` had in that release.
"""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any

import httpx
import pytest

import runstate
from tests.integration.support.level_8_jobs import connect, read_task, serving, wait_state

type Variables = Mapping[str, str]

CALL_COST = Decimal("0.000075")


async def post(variables: Variables, path: str, **body: Any) -> Any:
    node = variables["RUNSTATE_ENDPOINTS"].split(",")[0]
    headers = {"authorization": f"Bearer {variables['RUNSTATE_API_KEY']}"}
    async with httpx.AsyncClient(trust_env=False, timeout=30, headers=headers) as http:
        response = await http.post(f"{node}/v1/spaces/{variables['RUNSTATE_SPACE_ID']}{path}", json=body)
    return response.raise_for_status().json()


# ---------------------------------------------------------------------- costs, keys of sends, builds and forks


def define_essays(rs: runstate.Runstate, build: str) -> runstate.Queue:
    def respond(_: httpx.Request) -> httpx.Response:
        usage = {"prompt_tokens": 10, "completion_tokens": 5}
        choices = [{"message": {"content": build}}]
        return httpx.Response(200, json={"model": "gpt-4o", "usage": usage, "choices": choices})

    prices = {"gpt-4o": {"input": 2.5, "output": 10}}
    meter = runstate.llm.Meter("essays", budget=5, prices=prices, runstate=rs)
    model = httpx.AsyncClient(transport=meter.async_transport(httpx.MockTransport(respond)))

    async def write(topic: str) -> list[str]:
        request = {"model": "gpt-4o", "max_tokens": 5, "messages": [{"role": "user", "content": topic}]}
        reply = (await model.post("http://127.0.0.1/v1/chat/completions", json=request)).json()
        return [reply["choices"][0]["message"]["content"], await runstate.areceive("verdict")]

    return rs.agent("essays", write, keep_history="1d")


async def fork_at_wait(job: runstate.Job) -> runstate.Job:
    return await job.afork(from_step=(await job.asteps())[-1].number)


async def write_essays(variables: Variables) -> None:
    with connect(variables, build="v3") as rs:
        essays = define_essays(rs, "old")
        async with serving(rs, essays):
            original = await essays.asend("tides", key="essay-1")
            await original.asend("verdict", "old")
            await original.aresult()
            await wait_state(await fork_at_wait(original), "delayed")
            await wait_state(offered := await essays.asend("winds", key="essay-2"), "delayed")
        assert await offered.aoffer("follow-up", "one more thing")


async def check_essays(rs: runstate.Runstate, variables: Variables) -> None:
    essays = define_essays(rs, "new")
    with pytest.raises(runstate.ConflictError):
        await essays.asend("rivers", key="essay-1")
    original = await essays.asend("tides", key="essay-1")
    offered = await essays.asend("winds", key="essay-2")
    assert await original.acost() == CALL_COST
    assert [each.job.id for each in await essays.ajobs(build="v3", state="succeeded")] == [original.id]
    (fork,) = (each.job for each in await essays.ajobs() if each.job.id not in (original.id, offered.id))
    assert (await read_task(variables, fork))["forkOf"] == original.id
    async with serving(rs, essays):
        for job in (fork, await fork_at_wait(original)):
            await job.asend("verdict", "new")
            assert (await job.aresult(), await job.acost()) == (["old", "new"], 0)
        await offered.asend("verdict", "new")
        with pytest.raises(runstate.TaskFailedError, match="follow-up"):
            await offered.aresult()


# ---------------------------------------------------------------------- batches, job options and received failures


async def grade_rows(rs: runstate.Runstate, build: str, rows: list[int]) -> list[str]:
    grades = rs.agent("grades", lambda _: build)
    async with serving(rs, grades):
        return [row.result async for row in grades.map(rows, name="first try", ordered=True, progress=False)]


async def write_flights(rs: runstate.Runstate) -> None:
    async def fly(trip: str) -> None:
        raise runstate.NonRetryableError("sold out")

    async def travel(trip: str) -> None:
        with suppress(runstate.TaskFailedError):
            await flights.acall(trip)

    flights = rs.queue("flights", fly, key=str.upper)
    travels = rs.agent("travels", travel)
    async with serving(rs, flights, travels):
        await travels.acall("Oslo")
        await wait_state(await flights.asend("Lima"), "failed")


async def check_flights(rs: runstate.Runstate) -> None:
    flights = rs.queue("flights")
    with pytest.raises(runstate.ConflictError):  # this producer lacks the workers' key
        await flights.asend("Rome")
    assert await flights.aretry_failed() == 1
    assert [failure.input for failure in await flights.afailed()] == ["Oslo"]


# ---------------------------------------------------------------------- ended keys and labelled holds


async def write_ended_key(rs: runstate.Runstate) -> None:
    order = rs.child("order", key="order-17")
    await order.arun_id()
    await order.astop()
    await order.apurge()


async def check_ended_key(rs: runstate.Runstate) -> None:
    with pytest.raises(runstate.StoppedError):
        await rs.child("order", key="order-17").agent("grades").asend(1)


async def write_labelled_hold(rs: runstate.Runstate, variables: Variables) -> None:
    holder = {"scopeId": await rs.arun_id(), "holder": "ann", "holderSession": "s", "leaseSeconds": 3600}
    hold = await post(variables, "/holds", requirements={"budgets": [{"name": "essays", "reserve": "1"}]}, **holder)
    await post(variables, f"/holds/{hold['holdId']}/label", token=hold["token"], label="resp_1", note="deep")


async def check_labelled_hold(variables: Variables) -> None:
    hold = (await post(variables, "/holds/find", label="resp_1"))["hold"]
    assert (hold["note"], hold["budgets"]) == ("deep", ["essays"])


async def write(variables: Variables) -> None:
    await write_essays(variables)
    with connect(variables) as rs:
        await grade_rows(rs, "old", [1, 2])
        await write_flights(rs)
        await write_ended_key(rs)
        await write_labelled_hold(rs, variables)


async def check(variables: Variables, *, is_imported: bool) -> None:
    with connect(variables) as rs:
        await check_essays(rs, variables)
        assert await grade_rows(rs, "new", [2, 3, 1]) == ["old", "new", "old"]
        await check_flights(rs)
        await check_ended_key(rs)
    if not is_imported:  # an export omits holds
        await check_labelled_hold(variables)


if __name__ == "__main__":
    asyncio.run(write(os.environ))
