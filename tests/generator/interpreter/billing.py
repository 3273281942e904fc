"""Agents that spend under three caps and set no safety option, for `tests/sdk_simulation/billing.py`.

Each reply that a handler has read is a line in the file "replies". `billing.js` of the TypeScript tests is its twin.
"""

from pathlib import Path

import runstate
from tests.generator.interpreter.modes import Tasks, Threads

CONCURRENCY = 8


class Interpreter:
    def __init__(self, settings, transport=None):
        runstate.configure(run=settings["run"])
        caps = settings["caps"]
        budgets = {
            "customers": {"limit": caps["customers"], "by": "customer"},
            "requests": {"limit": caps["requests"], "per": "run"},
        }
        meter = runstate.llm.Meter("openai", provider="openai", budget=caps["openai"], budgets=budgets)
        self.url = f"{settings['provider']}/chat/completions"
        self.mode = (Tasks if settings["mode"] == "async" else Threads)(meter, transport=transport)
        self.members = {
            "agent": runstate.agent("agent-members", self.mode.adapt(self.summarize), concurrency=CONCURRENCY),
            "queue": runstate.queue("queue-members", self.mode.adapt(self.summarize), concurrency=CONCURRENCY),
        }
        runstate.agent("agent-leads", self.mode.adapt(self.research), concurrency=CONCURRENCY)
        runstate.queue("queue-leads", self.mode.adapt(self.research), concurrency=CONCURRENCY)

    async def serve(self):
        await runstate.aserve()

    async def ask_model(self, order, topic):
        messages = [{"role": "user", "content": f"{order['request']}: {topic}"}]
        body = {"model": "gpt-4o", "messages": messages, **order["options"]}
        response = await self.mode.call(
            self.mode.metered.post, self.url, json=body, headers={"x-call": order["request"]}
        )
        reply_id = response.raise_for_status().json()["id"]
        with Path("replies").open("a") as replies:
            print(reply_id, file=replies)

    async def research(self, order):
        await self.ask_model(order, "plan")
        for section in ("history", "prices"):
            with runstate.use(runstate.child("section", key=section)):
                await self.mode.parallel([self.ask_model(order, f"{section} {part}") for part in (1, 2)])
        await self.mode.verb(self.members[order["members"]], "gather", [order | {"part": part} for part in (1, 2)])

    async def summarize(self, order):
        await self.ask_model(order, f"summary {order['part']}")
        if order["part"] == 1 and runstate.context().attempt == 1:
            raise ValueError("the reply is no JSON")
