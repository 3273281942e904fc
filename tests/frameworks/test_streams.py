"""The recipes of `frameworks.md` stream as a lead with a sub-agent, through a question and a cut answer."""

import asyncio

import pytest

import runstate
from tests.sdk.streams.chat import page_of

ANSWER = "Do not send the money."


async def with_agents_sdk(recipe, question):
    result = recipe.Runner.run_streamed(recipe.Agent(name="writer", model=recipe.model), question)
    async for _ in result.stream_events():
        pass
    return result.final_output


async def with_pydantic_ai(recipe, question):
    async with recipe.Agent(recipe.model).run_stream(question) as result:
        return await result.get_output()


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
