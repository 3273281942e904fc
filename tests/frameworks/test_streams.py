"""The recipes of `frameworks.md` stream as a lead with a sub-agent, and the route of `streaming.md` resumes."""

import asyncio
import json
import re
import sys
from types import SimpleNamespace

import httpx
import pytest

import runstate
from tests.frameworks.conftest import blocks_of
from tests.sdk.streams.chat import page_of

ANSWER = "Do not send the money."


async def with_agents_sdk(recipe, question):
    result = recipe.Runner.run_streamed(recipe.Agent(name="writer", model=recipe.model), question)
    async for _ in result.stream_events():
        pass
    return result.final_output


async def with_pydantic_ai(recipe, question):
    async def ignore(_, events):
        async for _ in events:
            pass

    return (await recipe.Agent(recipe.model).run(question, event_stream_handler=ignore)).output


async def with_langgraph(recipe, question):
    model = recipe.ChatOpenAI(model="gpt-4o-mini", streaming=True)
    graph = recipe.StateGraph(recipe.MessagesState)
    graph.add_node("think", (lambda state: state["messages"]) | model | (lambda reply: {"messages": [reply]}))
    state = await graph.add_edge(recipe.START, "think").compile().ainvoke({"messages": [("user", question)]})
    return state["messages"][-1].text


@pytest.mark.parametrize(
    ("framework", "streamed"),
    [("OpenAI Agents SDK", with_agents_sdk), ("pydantic-ai", with_pydantic_ai), ("LangGraph", with_langgraph)],
)
def test_page_has_each_answer_once(load, loop, provider, warns, framework, streamed):
    async def lead(question):
        (notes,) = await member.agather([question])
        passes.append(notes)
        cut_after = 7 if len(passes) == 1 else None
        provider.configure(text=ANSWER * 3, tokens_per_chunk=1, chunk_delay_seconds=0.05, cut_after=cut_after)
        return await streamed(recipe, notes)

    async def read():
        stop = asyncio.Event()
        worker = asyncio.ensure_future(runstate.aserve(queues=[leads, member], signal=stop))
        job = await leads.asend("Refund order 7.")
        pieces = []
        async for piece in job.astream():
            pieces.append(piece)
            if piece.data is not None:
                await (await runstate.aquestion(piece.part)).aanswer(True)
        stop.set()
        await worker
        return pieces, await job.aresult()

    passes = []
    recipe = load(framework)
    provider.configure(tool="refund")
    member = runstate.agent("members", recipe.run_agent, stream=True)
    leads = runstate.agent("leads", lead, stream=True, backoff=0)
    warns += ["the call of model .* failed", "failed on attempt 1 and will be retried"]
    pieces, result = loop.run_until_complete(read())
    assert (page_of(pieces), result) == (["refunded 1", ANSWER * 3], ANSWER * 3)
    assert [piece.kind for piece in pieces if piece.reset] == ["question", "model"]
    assert sum(piece.part == pieces[-1].part for piece in pieces) > 1


def test_route_of_the_guide_resumes_after_the_last_event(loop, monkeypatch):
    def write_parts(texts):
        for text in texts:
            with runstate.part("line") as write:
                write(text)

    async def read():
        stop = asyncio.Event()
        worker = asyncio.ensure_future(runstate.aserve(queues=[answer], signal=stop))
        with runstate.use(names["customer_run"]("acme")):
            path = f"/answers/{(await answer.asend(['Do not', 'send it.'])).id}"
        async with httpx.AsyncClient(transport=httpx.ASGITransport(names["app"]), base_url="http://web.test") as http:
            http.cookies["customer"] = "acme"
            whole = await http.get(path)
            rest = await http.get(path, headers={"Last-Event-ID": re.findall("^id: (.*)", whole.text, re.M)[0]})
        stop.set()
        await worker
        return whole, rest

    def shown(response):
        events = map(json.loads, re.findall("^data: (.*)", response.text, re.M))
        return [event.get("text") or event["state"] for event in events]

    answer = runstate.agent("chat", write_parts, stream=True)
    monkeypatch.setitem(sys.modules, "chat", SimpleNamespace(answer=answer))
    exec(blocks_of("streaming.md")["Show it on a page"][0].text, names := {})
    whole, rest = loop.run_until_complete(read())
    assert whole.headers["content-type"] == "text/event-stream"
    assert (shown(whole), shown(rest)) == (["Do not", "send it.", "succeeded"], ["send it.", "succeeded"])
