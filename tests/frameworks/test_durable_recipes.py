"""Resume the recipes of `frameworks.md` and `reference/llm.md`, and the programs that those recipes repair."""

import asyncio
from contextlib import closing

import pytest

import runstate
from chaos.harness.waiting import eventually
from tests.frameworks import mcp_server

AGENTS, PYDANTIC = "OpenAI Agents SDK", "pydantic-ai"


def approve(job):
    eventually(lambda: job.status().state in ("delayed", "failed"), within_seconds=60, what="the wait")
    if job.status().state == "delayed":
        job.send("approval", True)


@pytest.fixture
def resume(loop, monkeypatch):
    """Return a function that runs a handler, then a wait, and returns the result on a worker that checks it."""
    monkeypatch.setattr("runstate._core.runtime.reporting._reported", set())
    monkeypatch.setattr("runstate.durable.warnings._declared", set())

    async def run(handler, *inputs):
        async def handle(input):
            result = await handler(input)
            await runstate.areceive("approval")
            return result

        queue, stop, results = runstate.agent("recipe", handle), asyncio.Event(), []
        worker = asyncio.ensure_future(runstate.aserve(queues=[queue], signal=stop, check_replay=True))
        try:
            for input in inputs:
                job = await queue.asend(input)
                await asyncio.to_thread(approve, job)
                results.append(await job.aresult(60))
        finally:
            stop.set()
            await worker
        return results

    return lambda *arguments: loop.run_until_complete(run(*arguments))


@pytest.fixture
def issues(monkeypatch, tmp_path, provider):
    provider.configure(tool="create_issue")
    with mcp_server.serve(tmp_path) as (url, opened):
        monkeypatch.setenv("MCP_URL", url)
        yield opened


@pytest.mark.parametrize(("framework", "title"), [(AGENTS, "MCP in the Agents SDK"), (PYDANTIC, "MCP in pydantic-ai")])
def test_an_mcp_tool_acts_once(load, resume, issues, provider, framework, title):
    (result,) = resume(load(framework, title).run_agent, "Open an issue.")
    assert ("opened" in result, issues(), len(provider.requests)) == (True, 1, 2)


def test_an_mcp_tool_without_the_recipe_fails_its_job(load, resume, issues, warns):
    recipe = load(PYDANTIC, "MCP in pydantic-ai")
    recipe.call_tool = None
    warns.append("tool 'create_issue' is not a step")
    with pytest.raises(runstate.TaskFailedError, match=warns[-1]):
        resume(recipe.run_agent, "Open an issue.")
    assert issues() == 1


@pytest.mark.parametrize("follows_recipe", [True, False])
def test_a_value_in_the_context_survives_a_replay(load, resume, provider, follows_recipe):
    recipe = load(AGENTS, "A tool that writes to the context")
    provider.configure(tool_arguments={"seat": "12A"})

    @recipe.function_tool
    @runstate.step
    async def assign_seat(ctx: recipe.ToolContext[dict], seat: str) -> str:
        ctx.context["confirmation"] = seat
        return "held"

    async def book(question):
        agent = recipe.Agent(
            name="seats", model=recipe.model, tools=[recipe.hold_seat if follows_recipe else assign_seat]
        )
        await recipe.Runner.run(agent, question, context=(booking := {}))
        return booking.get("confirmation")

    assert resume(book, "Seat 12A.") == ["confirmation of 12A" if follows_recipe else "12A"]


def test_each_turn_of_a_session_is_stored_once(load, resume, provider, loop, monkeypatch, tmp_path):
    recipe = load(AGENTS, "Sessions")
    monkeypatch.chdir(tmp_path)
    resume(recipe.answer, {"chat": "acme", "text": "Hello"}, {"chat": "acme", "text": "And then?"})
    with closing(recipe.SQLiteSession("acme", "chats.db")) as session:
        items = loop.run_until_complete(session.get_items())
    assert [item["content"] for item in items if item.get("role") == "user"] == ["Hello", "And then?"]
    assert len(provider.requests) == 3
