"""A pydantic-ai worker for `test_trees.py`. Its twin for the AI SDK is `sdk/typescript/test/programs/tree-worker.js`.

    python -m tests.frameworks.tree_worker VERSION

A lead gathers two managers, each manager calls a clerk, and each clerk waits for an approval.
Version 2 has another prompt.
"""

import json
import sys

from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import runstate

VERSION = int(sys.argv[1])
meter = runstate.llm.Meter("openai", budget="50")
model = OpenAIChatModel("gpt-4o-mini", provider=OpenAIProvider(http_client=meter.async_client()))


@runstate.step
async def report(kind: str, order: str) -> None:
    print(json.dumps({"kind": kind, "job": runstate.context().job_id, "order": order}), flush=True)


def define(name, work):
    async def handle(order: str) -> str:
        @runstate.step
        async def act() -> str:
            return await work(order)

        verb = "Settle" if VERSION == 2 and runstate.job_version() == 2 else "Refund"
        return (await Agent(model, tools=[act]).run(f"{verb} {order}.", model_settings={"max_tokens": 200})).output

    return runstate.queue(name, handle, durable=True, pause_after="3s", version=VERSION, concurrency=2, lease="5s")


async def refund(order):
    await report("asked", order)
    amount = await runstate.areceive("approval")
    await report("paid", order)
    return f"{amount} for {order}"


async def delegate(orders):
    return ", ".join(await managers.agather(orders.split()))


managers = define("managers", define("clerks", refund))
define("leads", delegate)
runstate.serve()
