"""The service's agents. `python -m service.jobs` runs a worker."""

from collections.abc import AsyncIterable

from pydantic_ai import Agent, ModelMessage, ModelRequest, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

import runstate

from . import store
from .store import ChatMessage, Draft

meter = runstate.llm.Meter(
    "research",
    provider="openai",  # its prices also apply behind a gateway or a mock
    budgets={
        "per-request": {"limit": "0.50", "per": "run"},
        "per-customer": {"limit": "100", "per": "month", "by": "customer"},
    },
)
meter.instrument()
provider = OpenAIProvider()
model = OpenAIResponsesModel("gpt-4o", provider=provider, settings={"max_tokens": 500})
reader = Agent(model, instructions="Take notes on the topic, in two sentences of plain text.")


async def word_by_word(_: object, events: AsyncIterable[object]) -> None:
    """Given an event handler, pydantic-ai asks the provider for a stream. The meter passes the text on."""
    async for _ in events:
        pass


@runstate.agent("readers", stream=True)
async def read(topic: str) -> str:
    with runstate.part("topic") as write:  # the page's title for this sub-agent
        write(topic)
    return (await reader.run(topic, event_stream_handler=word_by_word)).output


@runstate.step
async def study(topics: list[str]) -> list[str]:
    """Send one reader to each topic, and return their notes."""
    return await read.agather(topics)


writer = Agent(model, tools=[study], instructions="Study up to four topics, then write a short report in plain text.")


@runstate.step
async def load(message: ChatMessage) -> list[tuple[str, str | None]]:
    return store.transcript_before(message)


@runstate.step
async def save(message: ChatMessage, draft: Draft) -> None:
    store.set_reply(message, draft, "")


@runstate.step
async def publish(message: ChatMessage, draft: Draft, report: str) -> None:
    """Store both the start and the end, because a turn can be stopped or fail between them."""
    store.begin_publishing(message, report)
    print(f"publishing {report!r}")  # stands for an API; give it context().key as an idempotency key
    store.set_reply(message, draft, report)


def notes_in(messages: list[ModelMessage]) -> list[list[tuple[str, str]]]:
    """Return the readers' notes for the transcript, which outlasts the turn's stream."""
    calls = {}
    notes = []
    for part in (part for message in messages for part in message.parts):
        match part:
            case ToolCallPart():
                calls[part.tool_call_id] = part
            case ToolReturnPart(content=list(texts)):
                notes.append(list(zip(calls[part.tool_call_id].args_as_dict()["topics"], texts, strict=True)))
    return notes


async def write_draft(message: ChatMessage) -> Draft:
    with runstate.part("message") as write:  # tells the page which message the following text answers
        write(message.id)
    history: list[ModelMessage] = []
    for text, reply in await load(message):
        history.append(ModelRequest.user_text_prompt(text))
        if reply:
            history.append(ModelResponse([TextPart(reply)]))
    result = await writer.run(message.text, message_history=history, event_stream_handler=word_by_word)
    return Draft(text=result.output, notes=notes_in(result.new_messages()))


async def review(draft: str) -> str:
    """Ask a person to approve the draft. Return the report to publish, which is empty after a rejection."""
    match await runstate.aask({"text": draft}):  # frees the worker, for days if need be
        case {"text": str(edited)}:  # from the service's page
            return edited
        case True:  # from the console
            return draft
        case _:
            return ""


@runstate.agent("research", stream={"tools": ["study"]})
async def research(message: ChatMessage) -> str:
    """Answer a message, and each follow-up that arrives meanwhile."""
    while True:
        draft = await write_draft(message)
        follow_up = await runstate.areceive("follow-up", timeout=0)
        report = "" if follow_up else await review(draft.text)  # a follow-up makes the draft obsolete
        if report:
            await publish(message, draft, report)
        else:
            await save(message, draft)
        follow_up = follow_up or await runstate.areceive("follow-up", timeout=0, close=True)
        if not follow_up:
            await runstate.afinish()  # ends the request's run
            return report
        message = ChatMessage(**follow_up)


@runstate.step
async def notify(customer: str, text: str) -> None:
    print(f"mail to {customer}: {text}", flush=True)  # stands for a mail service


@research.on_failure(undo=False)
async def apologize(failure: runstate.Failure[ChatMessage]) -> None:
    """Tell a customer who may have left the page. One who has clicked Stop already knows."""
    if failure.state == "failed":
        cause = "a spending limit was reached" if failure.budget else "something went wrong"
        await notify(failure.input.customer, f"We could not answer {failure.input.text!r}, because {cause}.")


if __name__ == "__main__":
    runstate.serve()
