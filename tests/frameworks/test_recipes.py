"""Run the recipes of `ops/docs/frameworks.md` with the real frameworks, and with each API of their providers."""

import asyncio
import inspect
import sys
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest

import runstate
from chaos.harness.waiting import eventually
from tests.frameworks.conftest import BLOCKS
from tests.frameworks.environments import NODE_PACKAGES, PYTHON_PACKAGES
from tests.frameworks.recipe_workers import FILES
from tests.source_files import ROOT

AGENTS, PYDANTIC, LANGGRAPH = "OpenAI Agents SDK", "pydantic-ai", "LangGraph"
QUESTION, ANSWER = "How large is acme?", "acme has 120 employees"
INPUT = {"messages": [("user", QUESTION)]}
PATHS = {"responses": "/v1/responses", "chat": "/v1/chat/completions", "anthropic": "/v1/messages"}


def ask(recipe):
    return recipe.run_agent(QUESTION)


def agents_agent(recipe):
    return recipe.Agent(name="critic", model=recipe.model, tools=[recipe.research])


async def agents_streamed(recipe):
    result = recipe.Runner.run_streamed(agents_agent(recipe), QUESTION)
    async for _ in result.stream_events():
        pass
    return result.final_output


def pydantic_agent(recipe):
    return recipe.Agent(recipe.model, tools=[recipe.research])


async def pydantic_streamed(recipe):
    async with pydantic_agent(recipe).run_stream(QUESTION) as result:
        return await result.get_output()


def streamed_text(items):
    return "".join(chunk.text for chunk, source in items if source["langgraph_node"] == "think")


async def langgraph_streamed(recipe):
    return streamed_text([item async for item in recipe.build_agent().astream(INPUT, stream_mode="messages")])


CALLS = {
    AGENTS: {
        "async": ask,
        "async streamed": agents_streamed,
        "sync": lambda recipe: recipe.Runner.run_sync(agents_agent(recipe), QUESTION).final_output,
    },
    PYDANTIC: {
        "async": ask,
        "async streamed": pydantic_streamed,
        "sync": lambda recipe: pydantic_agent(recipe).run_sync(QUESTION).output,
        "sync streamed": lambda recipe: pydantic_agent(recipe).run_stream_sync(QUESTION).get_output(),
    },
    LANGGRAPH: {
        "async": ask,
        "async streamed": langgraph_streamed,
        "sync": lambda recipe: recipe.build_agent().invoke(INPUT)["messages"][-1].text,
        "sync streamed": lambda recipe: streamed_text(recipe.build_agent().stream(INPUT, stream_mode="messages")),
    },
}
MODELS = [(framework, api) for framework in CALLS for api in PATHS if (framework, api) != (AGENTS, "anthropic")]


def claude(framework, meter):
    """Return a model that has the meter's clients, which `reference/llm.md` offers instead of `instrument`."""
    if framework == LANGGRAPH:
        from langchain_anthropic import ChatAnthropic

        clients = {"http_client": meter.client(), "http_async_client": meter.async_client()}
        return ChatAnthropic(model="claude-haiku-4-5", max_tokens=1000, **clients)

    from pydantic_ai.models.anthropic import AnthropicModel
    from pydantic_ai.providers.anthropic import AnthropicProvider

    provider = AnthropicProvider(http_client=meter.async_client())
    return AnthropicModel("claude-haiku-4-5", provider=provider, settings={"max_tokens": 1000})


@pytest.fixture
def recipe(load, framework, api):
    """The recipe, with its model replaced if the page shows another API."""
    made = load(framework)
    if api == "anthropic":
        made.meter = runstate.llm.Meter("anthropic", rpm=500, input_tpm=200_000, output_tpm=80_000, budget="5")
        made.model = claude(framework, made.meter)
    elif (framework, api) == (AGENTS, "chat"):
        from agents import OpenAIChatCompletionsModel
        from openai import AsyncOpenAI

        made.model = OpenAIChatCompletionsModel("gpt-4o-mini", AsyncOpenAI())
    elif (framework, api) == (PYDANTIC, "chat"):
        from pydantic_ai.models.openai import OpenAIChatModel

        made.model = OpenAIChatModel("gpt-4o-mini")
    elif (framework, api) == (LANGGRAPH, "responses"):
        made.model.use_responses_api = True
    if framework == LANGGRAPH:
        made.agent = made.build_agent()
    else:
        made.agent.model = made.model
    return made


@pytest.fixture
def run(recipe, framework, loop):
    def call(kind):
        result = CALLS[framework][kind](recipe)
        return loop.run_until_complete(result) if inspect.isawaitable(result) else result

    return call


def status(budget):
    with runstate.Runstate() as client:
        return client.scope(client.run_id()).budget(budget).status()


def spend_the_rest(budget):
    with runstate.budget(budget, reserve=status(budget)["available"]):
        pass


def test_every_block_of_the_pages_is_run() -> None:
    counts = {title: len(blocks) for title, blocks in BLOCKS.items()}
    clients = ("Gemini", "Claude on Bedrock and Vertex", "boto3")  # in test_clients.py
    # Their Python blocks run in test_durable_recipes.py.
    durable = ("MCP in the Agents SDK", "MCP in pydantic-ai", "MCP in the AI SDK", "Sessions")
    fallback = "Fall back to another provider"  # in test_fallbacks.py
    single = dict.fromkeys((*CALLS, *clients, *durable, fallback, "AI SDK"), 1)  # the last in tests/typescript
    assert counts == single | {"A tool that writes to the context": 2}


def test_every_file_of_a_recipe_is_in_the_guide_and_is_run() -> None:
    assert set(FILES.values()) == set((ROOT / "sdk/examples/frameworks").glob("*agent.*"))
    assert {*FILES, *CALLS, "AI SDK"} == {*PYTHON_PACKAGES, *NODE_PACKAGES}


@pytest.mark.parametrize(("framework", "api"), MODELS)
def test_agents_are_charged_the_bill_and_share_one_tool_call(recipe, run, provider, framework, api, capsys) -> None:
    for kind in CALLS[framework]:
        before = len(provider.requests)
        assert run(kind) == ANSWER, kind
        sent = [(each["path"], bool(each["body"].get("stream"))) for each in [*provider.requests][before:]]
        assert sent == [(PATHS[api], "streamed" in kind)] * 2, kind
        budget = status(recipe.meter.name)
        assert (Decimal(budget["spent"]), Decimal(budget["reserved"])) == (provider.bill, 0), kind
    assert provider.bill > 0
    assert capsys.readouterr().out.count("researching acme") == 1
    tool = provider.requests[0]["body"]["tools"][0]
    tool = tool.get("function", tool)
    assert (tool["name"], tool["description"]) == ("research", "Look up a company.")
    properties = (tool.get("parameters") or tool["input_schema"])["properties"]
    assert {name: each["type"] for name, each in properties.items()} == {"company": "string"}


@pytest.mark.parametrize(("framework", "api"), MODELS)
def test_a_spent_budget_ends_the_agent(recipe, run, provider, framework) -> None:
    run("async")
    spend_the_rest("search")
    provider.configure(tool_arguments={"company": "hooli"})
    with pytest.raises(runstate.BudgetExceededError, match="search"):
        run("async")
    assert len(provider.requests) == 3  # the error did not reach the model

    spend_the_rest(recipe.meter.name)
    for kind in CALLS[framework]:
        with pytest.raises(runstate.BudgetExceededError, match=recipe.meter.name):
            run(kind)
    assert len(provider.requests) == 3


@pytest.mark.parametrize(("framework", "api"), [each for each in MODELS if each[1] != "chat"])
def test_a_stopped_run_ends_the_agent(run, provider, framework, capsys) -> None:
    def stop_during_the_first_response():
        eventually(lambda: provider.requests, within_seconds=30, what="the first request")
        runstate.stop()

    provider.configure(delay_seconds=0.5)
    with ThreadPoolExecutor() as pool:
        stopping = pool.submit(stop_during_the_first_response)
        with pytest.raises(runstate.StoppedError):
            run("async")
        stopping.result()
    for kind in CALLS[framework]:
        with pytest.raises(runstate.StoppedError):
            run(kind)
    assert len(provider.requests) == 1
    assert "researching" not in capsys.readouterr().out


@pytest.mark.parametrize(("framework", "api"), MODELS)
def test_a_durable_agent_waits_for_approval_in_a_tool_and_pays_once(recipe, provider, loop) -> None:
    provider.configure(tool="refund", tool_arguments={"order": "17", "amount": 12})

    async def approve():
        job = await recipe.solve.asend("Refund order 17.")
        stop = asyncio.Event()
        worker = asyncio.ensure_future(runstate.aserve(queues=[recipe.solve], signal=stop, check_replay=True))
        await asyncio.to_thread(eventually, lambda: job.status().state == "delayed", within_seconds=30, what="the wait")
        (question,) = await job.aquestions()
        assert question.data == "Refund $12 for order 17?"
        await question.aanswer(True)
        result = await job.aresult(30)
        stop.set()
        await worker
        return result, [each.kind for each in await job.asteps()]

    assert loop.run_until_complete(approve()) == ("refunded 12", ["model", "step", "wait", "model"])
    assert (len(provider.requests), Decimal(status(recipe.meter.name)["spent"])) == (2, provider.bill)


@pytest.mark.parametrize(("framework", "api"), [each for each in MODELS if each[1] == "responses"])
@pytest.mark.parametrize("error", [runstate.RetryLater, KeyError])
def test_an_error_in_a_tool_reaches_the_handler_of_any_job(run, provider, monkeypatch, error) -> None:
    def fail(*_):
        raise error("3d")

    monkeypatch.setitem(vars(sys.modules["recipe"]), "print", fail)  # which the tool calls
    with pytest.raises(error):
        run("async")
    assert len(provider.requests) == 1
