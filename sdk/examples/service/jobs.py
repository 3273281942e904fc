"""The service's agent. `python -m service.jobs` runs a worker."""

import asyncio

from pydantic import BaseModel
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

import runstate

meter = runstate.llm.Meter(
    "openai",
    provider="openai",  # its prices also apply behind a gateway or a mock
    rpm=500,
    tpm=200_000,
    budgets={
        "per-request": {"limit": "0.50", "per": "run"},
        "per-customer": {"limit": "100", "per": "month", "by": "customer", "warn_at": "80"},
    },
)
meter.instrument()
provider = OpenAIProvider()
model = OpenAIResponsesModel("gpt-4o", provider=provider, settings={"max_tokens": 500})
reader = Agent(model, instructions="Take notes on the article.")


@runstate.step
async def read(topic: str) -> str:
    article = f"An article about {topic}"  # stands for a search engine
    return (await reader.run(article)).output


async def study(topics: list[str]) -> list[str]:
    """Return notes on each topic."""
    return await asyncio.gather(*map(read, topics))


@runstate.step
async def publish(report: str) -> None:
    print(f"publishing {report!r}")  # stands for an API; give it context().key as an idempotency key


writer = Agent(model, tools=[study], instructions="Study the question's topics, then write a report.")


class Question(BaseModel):
    customer: str
    text: str


@runstate.agent(
    "research",
    keep_history="7d",  # to investigate a wrong report
    concurrency=50,
    key=lambda question: "report",  # one job per request, whatever a browser resends
    partition=lambda question: question.customer,
    per_partition=4,
)
async def research(question: Question) -> str:
    draft = await writer.run(question.text)
    match await runstate.aask({"text": draft.output}):  # frees the worker
        case {"text": str(edited)}:  # from the service's page
            report = edited
        case True:  # from the console
            report = draft.output
        case _:
            report = ""  # rejected
    if report:
        await publish(report)
    await runstate.afinish()  # ends the request's run
    return report


if __name__ == "__main__":
    runstate.serve(shutdown_timeout="20s")
