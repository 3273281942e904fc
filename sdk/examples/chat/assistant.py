"""The agent that answers one turn. `python -m chat.worker` serves it."""

from typing import Any

from openai import BadRequestError, OpenAI

import runstate

from . import db

runstate.llm.Meter("openai", provider="openai", budget="5").instrument()
openai = OpenAI()

load = runstate.step(db.transcript)


@runstate.step
def save(number: int, reply: str) -> None:
    context = runstate.context()
    assert context is not None
    assert context.job_id is not None
    db.set_reply(number, reply, context.job_id)


@runstate.step
def read_page() -> str:
    return "Flights leave daily."  # stands for a browser


@runstate.step
def book() -> str:
    return "booked" if runstate.ask("Book flight AZ 421?") is True else "declined"


FUNCTIONS = {"read_page": read_page, "book": book}
TOOLS: list[Any] = [{"type": "function", "function": {"name": name}} for name in FUNCTIONS]


# A provider refuses a bad request every time. Such a turn fails at once, so that later messages do not wait for it.
@runstate.agent("turns", stream={"tools": list(FUNCTIONS)}, non_retryable=BadRequestError)
def answer(message: dict[str, Any]) -> str:
    earlier = load(message["chat"], message["number"])
    messages: list[Any] = [*earlier, {"role": "user", "content": message["text"]}]
    while True:
        with openai.chat.completions.stream(model="gpt-4o-mini", messages=messages, tools=TOOLS) as stream:
            reply = stream.get_final_completion().choices[0].message
        messages.append(reply)
        follow_up = None
        for call in reply.tool_calls or []:
            follow_up = follow_up or runstate.receive("follow-up", timeout=0)
            result = "skipped for a new message" if follow_up else FUNCTIONS[call.function.name]()
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
        is_answered = not reply.tool_calls
        if is_answered:
            save(message["number"], reply.content or "")
        if follow_up := follow_up or runstate.receive("follow-up", timeout=0, close=is_answered):
            message = follow_up
            messages.append({"role": "user", "content": message["text"]})
        elif is_answered:
            return reply.content or ""
