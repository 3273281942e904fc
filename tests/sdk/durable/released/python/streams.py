"""Scenarios of jobs with `stream=True`, whose readers must get each text once."""

import json

from agents import closed_stream
from models import ask
from modes import call, step, together
from questions import answer, ask_person, wait_asking_child
from scenario import HANG_SECONDS, PHASE, Scenario, act, client, effect, queue, stop

import runstate


def read_parts(job):
    """Return the job's result, and for each part its final text, and whether it was ever reset and has ended."""
    result = job.result(HANG_SECONDS)
    parts = {}
    for piece in job.stream(reasoning=True, tools=True, ends=True):
        if piece.kind == "question":
            continue
        new = {
            "queue": piece.queue,
            "kind": piece.kind,
            "name": piece.name,
            "step": piece.step,
            "text": "",
            "reset": False,
        }
        part = parts.setdefault(piece.part, new)
        if piece.reset:
            part.update(text="", reset=True)
        part["text"] += piece.text
        part["end"] = bool(piece.end and part["text"])
    for part in parts.values():
        if part["kind"].startswith("tool"):
            part["text"] = json.loads(part["text"])
    return [result, list(parts.values())]


def streamed(pause, **fields):
    return Scenario(**{"pause": pause, "in_step": False, "queue": "streams", "finish": read_parts, **fields})


async def model_text():
    replies = [await ask("short stream", stream=True), await ask("whole reply")]
    await act("keep the replies")
    await stop()
    return [*replies, await ask("last reply")]


async def withheld_text():
    """The call asks for no stream, so its text appears only when the second worker returns it."""
    *_, content = await ask("draft to return")
    await act("check the draft")
    await stop()
    return json.loads(content)["choices"][0]["message"]["content"]


async def own_parts():
    @step()
    async def search():
        write(effect("found in a step"))

    @step()
    async def summarize():
        with runstate.part("summary") as write_summary:
            write_summary("Zoë 😀")
            await act("draft the summary")
            await stop()
            write_summary(" has won")

    with runstate.part("status") as write:
        write("Planning")
    with runstate.part("changed") as write:
        write(f"Written in {PHASE}")
    if PHASE == "park":
        with runstate.part("omitted") as write:
            write("Only once")
    with runstate.part("status") as write:
        write("Searching")
        await search()
        await summarize()
        write(", done")


async def unfinished_answer():
    """The first worker dies in the middle of a reply."""
    await act("greet")
    return await ask("endless stream" if PHASE == "park" else "short stream again", stream=True)


def wait_text(job):
    next(piece for piece in job.stream() if piece.text)


async def closed_answer():
    """The text of the closed stream stays until the second worker's model call."""
    seen = await closed_stream()
    await stop()
    return [seen, await ask("reply in its place")]


@queue("writers", client.agent, stream=True)
async def writers(topic):
    return [await ask(f"write about {topic}"), await ask_person("Print it?"), await ask(f"revise {topic}")]


async def delegate():
    return [await ask("plan the book"), await call(writers.gather, writers.agather, ["rivers"])]


def answer_and_read(lead):
    answer(lead)
    return read_parts(lead)


async def reasoning_and_tools():
    """The result of the second tool is first sent by the second worker, which must find its call in the stream."""

    @step()
    async def look_up(number):
        return effect(f"look up order {number}")

    @step()
    async def investigate():
        messages = [{"role": "user", "content": "Where are my orders?"}]
        for number in (1, 2):
            *_, content = await ask(f"use a tool {number}", messages=messages)
            reply = json.loads(content)["choices"][0]["message"]
            result = {"role": "tool", "tool_call_id": f"call_{number}", "content": await look_up(number)}
            messages += [{"role": "assistant", **reply}, result]
        await stop()
        return await ask("explain the orders", messages=messages)

    return await investigate()


async def hidden_step():
    """The sub-agent goes on under the second worker, and only the cluster knows that it is hidden."""

    @step(stream=False)
    async def screen():
        with runstate.part("verdict") as write:
            write("Harmless")
        return [await ask("screen the book"), await call(writers.gather, writers.agather, ["secrets"])]

    return [await together(screen(), ask("greet the reader")), await ask("present the book")]


SCENARIOS = {
    "streamed replies": streamed(model_text),
    "withheld text": streamed(withheld_text),
    "streamed parts": streamed(own_parts),
    "unfinished streamed reply": streamed(unfinished_answer, park=wait_text),
    "closed streamed reply": streamed(closed_answer),
    "streaming sub-agent": streamed(delegate, park=wait_asking_child, finish=answer_and_read),
    "streamed reasoning and tools": streamed(reasoning_and_tools, queue="detailed streams"),
    "hidden step": streamed(hidden_step, park=wait_asking_child, finish=answer_and_read),
}
