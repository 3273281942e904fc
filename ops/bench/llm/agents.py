"""One process of agents, written as an application would be: one OpenAI client, and a run for each request.

The argument is an `Assignment`. The process prints a line when it is ready, starts when its input is closed, and then
prints a `ProcessReport`.
"""

import asyncio
import json
import sys
import time
from collections import Counter
from contextlib import nullcontext
from typing import Any

import msgspec
from openai import AsyncOpenAI

import runstate.llm
from chaos.testbed.llm_provider import BEHAVIOR_HEADER
from ops.bench.llm.workload import METER, MODEL, PER_CUSTOMER, PER_REQUEST, Assignment, Call, ProcessReport, request_of

_REPORTED_CAUSES = 10  # the report must fit in the pipe, which is read after the process exits


async def run_agents(assignment: Assignment) -> ProcessReport:
    workload = assignment.workload
    http_client = None
    if assignment.budget is not None:
        caps = {
            PER_REQUEST: {"limit": workload.request_cap, "per": "run"},
            PER_CUSTOMER: {"limit": workload.customer_cap(), "per": "month", "by": "customer"},
        }
        meter = runstate.llm.Meter(
            METER, rpm=workload.rpm, tpm=workload.tpm, budget=assignment.budget, budgets=caps, provider="openai"
        )
        http_client = meter.async_client()
    client = AsyncOpenAI(base_url=f"{assignment.provider_url}/v1", api_key="bench", http_client=http_client)
    completions = client.chat.completions
    completed = 0
    errors: Counter[str] = Counter()

    async def stream(call: Call, payers: tuple[str, str]) -> None:
        messages: Any = call.messages
        chunks = await completions.create(
            model=MODEL,
            messages=messages,
            max_tokens=workload.max_tokens,
            stream=True,
            extra_headers={BEHAVIOR_HEADER: json.dumps({"output_tokens": call.output_tokens, "payers": payers})},
        )
        text = "".join([chunk.choices[0].delta.content or "" async for chunk in chunks])
        if len(text.split()) != call.output_tokens:
            raise ValueError("the streamed text is incomplete")

    async def agent(number: int, calls: list[Call]) -> None:
        nonlocal completed
        key, customer = request_of(number)
        request = http_client and runstate.child("request", key=key, tags={"customer": customer})
        for call in calls:
            try:
                with runstate.use(request) if request else nullcontext():
                    await stream(call, (key, customer))
            except Exception as error:
                cause = f" (caused by {error.__cause__!r})" if error.__cause__ else ""
                errors[f"{error!r}{cause}"] += 1
            else:
                completed += 1

    numbers = range(assignment.process, workload.agents, workload.processes)
    plans = [workload.calls_of(number) for number in numbers]
    print("ready", flush=True)
    sys.stdin.read()
    async with client:
        await asyncio.gather(*map(agent, numbers, plans, strict=False))
        return ProcessReport(completed, dict(errors.most_common(_REPORTED_CAUSES)), time.monotonic())


if __name__ == "__main__":
    report = asyncio.run(run_agents(msgspec.json.decode(sys.argv[1], type=Assignment)))
    print(msgspec.json.encode(report).decode())
