"""The service's jobs. `python -m service.jobs` runs a worker."""

from datetime import datetime

from openai import AsyncOpenAI
from pydantic import BaseModel

import runstate

from .database import query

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
llm = AsyncOpenAI(http_client=meter.async_client())
cache = runstate.run("cache")


class Question(BaseModel):
    customer: str
    text: str


class Step(BaseModel):
    question: Question
    topic: str


async def ask(prompt: str) -> str:
    response = await llm.responses.create(model="gpt-4o", input=prompt, max_output_tokens=500)
    return response.output_text


@cache.once(ttl="1d")  # shared by all requests
async def fetch(topic: str) -> str:
    return f"An article about {topic}."  # stands for a search engine


@runstate.once  # once per request
async def plan(question: Question) -> list[Step]:
    topics = await ask(f"List the topics to research, one per line.\nQuestion: {question.text}")
    return [Step(question=question, topic=topic) for topic in topics.splitlines() or [question.text]]


@runstate.queue("steps", concurrency=32, partition=lambda step: step.question.customer, per_partition=4)
async def read(step: Step) -> str:
    return await ask(f"Take notes on this text: {await fetch(step.topic)}\nQuestion: {step.question.text}")


@runstate.once
async def write_report(question: Question, notes: list[str]) -> str:
    return await ask(f"Write a report from these notes: {notes}\nQuestion: {question.text}")


async def show_progress(done: int, total: int) -> None:
    await runstate.aemit("progress", {"text": f"Step {done} of {total}"})


@runstate.queue(
    "research",
    concurrency=50,
    key=lambda question: "report",  # one job per request, whatever a retry sends
    partition=lambda question: question.customer,
    per_partition=10,
    non_retryable=runstate.TaskFailedError,  # a failed step has had its own retries
)
async def research(question: Question) -> str:
    steps = await plan(question)
    notes = await read.agather(steps, name="notes", need=len(steps), progress=show_progress)
    if not query("SELECT 1 FROM requests WHERE run = ? AND approved", await runstate.arun_id()):
        await runstate.aemit("progress", {"text": "Waiting for approval"})
        raise runstate.RetryLater("3d")  # frees the worker; job.wake() resumes it earlier
    await runstate.aemit("progress", {"text": "Writing the report"})
    return await write_report(question, notes)


@runstate.queue("digests", ttl="1h")
async def digest(scheduled: datetime) -> None:
    print(f"{scheduled:%Y-%m-%d}: requests so far:", *query("SELECT count(*) FROM requests"))


if __name__ == "__main__":
    digest.schedule("nightly", cron="0 3 * * *", time_zone="Europe/Berlin")
    runstate.serve(shutdown_timeout="20s")
