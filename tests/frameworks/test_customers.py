"""Each recipe of `frameworks.md` serves eight customers at once in one worker, and keeps their jobs apart.

The jobs share whatever the recipe creates outside its handler. A queue inside such an object could run one job's call
in the context of another, or lose a slot to each call that a cap interrupts.
"""

import json
from decimal import Decimal

import pytest

from tests.frameworks.conftest import blocks_of
from tests.frameworks.customers import APPROVAL, BUDGETS, PAYING, Call, CustomerProvider, serve_customers
from tests.frameworks.environments import NODE_PACKAGES
from tests.frameworks.recipe_workers import TITLES, needs_environments, recipe_of, shell_turn, write_worker
from tests.frameworks.recipe_workers import start_worker as start_worker
from tests.sdk.streams.chat import page_of

ALL = len(PAYING)

PYTHON_WORKER = """
options = {"stream": True, "keep_history": "1h", "pause_after": 0, "attempts": 1, "lease": "10m"}
runstate.serve(queues=[runstate.agent("clerks", handle, **options)], check_replay=True)
"""
NODE_WORKER = """
const options = { stream: true, keepHistory: '1h', pauseAfter: 0, attempts: 1, lease: '10m' } as const;
await runstate.serve({ queues: [runstate.agent('clerks', runAgent, options)], checkReplay: true });
"""
CLAUDE_HANDLER = """
async def handle(task):
    await work(task, ".")
    await runstate.aask(task)
    return await work(f"Approved: {task}", ".")
"""
# mini-swe-agent's recipe has no tool that asks, so its shell does.
ASKING_SHELL = {
    "return super().execute(action)": """if "refund" in action["command"]:
            runstate.ask(action["command"])
        return super().execute(action)"""
}
# The replacements that give the jobs of a recipe a shared limiter with two slots.
LIMITERS = {
    "pydantic-ai": {"tools=[research, refund]": "tools=[research, refund], max_concurrency=2"},
    "LlamaIndex": {"tools=[refund]": "tools=[refund], num_concurrent_runs=2"},
}
# LangChain.js's agent copies its model for each call, limiter included. So these replacements add a direct call.
LIMITED_MODEL = {
    "model: 'gpt-4o-mini'": "model: 'gpt-4o-mini', maxConcurrency: 2",
    "const { messages } =": "await model.invoke(prompt);\n  const { messages } =",
}
DEFAULT_EMBEDDINGS = {
    "{ ChatOpenAI }": "{ ChatOpenAI, OpenAIEmbeddings }",
    "const agent =": "const embeddings = new OpenAIEmbeddings({ model: 'text-embedding-3-small' });\nconst agent =",
    "const { messages } =": "await embeddings.embedQuery(prompt);\n  const { messages } =",
}


@pytest.fixture
def provider_class():
    return CustomerProvider


def answer_for(customer):
    return f"{customer} gets its money back."


def turns_of(title, customer):
    """Return the provider's two replies: a call of the tool that asks, and the answer."""
    answer = answer_for(customer)
    refund = {"tool": "refund", "tool_arguments": {"order": customer, "amount": 12}}
    special = {
        "DSPy": [refund, {"tool": "submit", "tool_arguments": {"answer": answer}, "repeat_tool": True}],
        "smolagents": [
            {"text": f"<code>refund_order('{customer}', 12)</code>"},
            {"text": f"<code>final_answer('{answer}')</code>"},
        ],
        "AI SDK": [{"tool": "refund", "tool_arguments": {"name": customer}}, {"text": answer}],
        "mini-swe-agent": [
            shell_turn(f"echo refunded {customer}"),
            shell_turn(f"echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; echo {answer}"),
        ],
    }
    return special.get(title, [refund, {"text": answer}])


def replaced(program, replacements):
    for old, new in replacements.items():
        assert program.count(old) == 1, old
        program = program.replace(old, new)
    return program


@pytest.fixture
def serve(start_worker, provider, memory, tmp_path):
    """Return a function that runs a recipe with a budget per customer, and returns the paying customers' jobs."""

    def run(title, recipe, stages):
        if title in NODE_PACKAGES:
            program = replaced(recipe, {"budget: '5'": f"budgets: {json.dumps(BUDGETS)}"}) + NODE_WORKER
        else:
            budget = 'budget="20"' if title == "Claude Agent SDK" else 'budget="5"'
            program = replaced(recipe, {budget: f"budgets={BUDGETS}"}) + PYTHON_WORKER
        worker = start_worker("worker", write_worker(title, program, tmp_path))
        return serve_customers(worker, provider, memory.client(), stages)

    return run


def assert_own_calls(jobs, provider):
    """Compare each job's result, stream and history with the provider's log."""
    for customer, job in jobs.items():
        calls = provider.calls[customer]
        assert job.result().strip() == answer_for(customer)
        shown = [call for call in calls if call in provider.streamed or call.text == answer_for(customer)]
        assert page_of(job.stream()) == [call.text for call in shown if call.text]
        steps = job.steps(content=True)
        recorded = [step for step in steps if step.kind == "model"]
        assert [Call.from_step(step) for step in recorded] == calls
        assert sum(Decimal(step.cost) for step in recorded) == provider.bills[customer]
        assert [customer in step.content.question for step in steps if step.kind == "wait"] == [True]


@pytest.mark.parametrize("title", TITLES)
def test_customers_of_one_worker_get_their_own_stream_history_and_bill(title, serve, provider):
    provider.script = lambda customer: turns_of(title, customer)
    recipe = replaced(recipe_of(title), ASKING_SHELL if title == "mini-swe-agent" else {})
    assert_own_calls(serve(title, recipe, [ALL, APPROVAL, ALL]), provider)


@pytest.mark.parametrize("title", [title for title in TITLES if title in LIMITERS])
def test_an_agent_that_waits_in_its_own_limiter_keeps_its_job(title, serve, provider):
    provider.script = lambda customer: turns_of(title, customer)
    assert_own_calls(serve(title, replaced(recipe_of(title), LIMITERS[title]), [2, APPROVAL, 2]), provider)


@needs_environments
@pytest.mark.parametrize("title", ["LangChain.js"])
@pytest.mark.parametrize("kind", ["model", "embeddings"])
def test_a_call_that_waits_in_a_shared_limiter_keeps_its_job(title, kind, serve, provider):
    def script(customer):
        first = {"text": f"{customer} has a claim."} if kind == "model" else {"output_tokens": 0}
        return [first, *turns_of(title, customer)]

    provider.script = script
    recipe = replaced(recipe_of(title), LIMITED_MODEL if kind == "model" else DEFAULT_EMBEDDINGS)
    assert_own_calls(serve(title, recipe, [2, ALL, APPROVAL, ALL]), provider)


@needs_environments
@pytest.mark.parametrize("title", ["Claude Agent SDK"])
def test_customers_of_one_meter_get_their_own_result_and_bill_through_its_endpoints(title, serve, provider):
    """An endpoint's calls are neither recorded nor streamed, so the history has only the steps around them."""
    look_up = {"tool": "Bash", "tool_arguments": {"command": "echo 17"}}
    provider.script = lambda customer: [
        look_up,
        {"text": f"{customer} has a claim."},
        look_up,
        {"text": answer_for(customer)},
    ]
    (block,) = blocks_of("endpoint.md")["Resume a Claude Agent SDK session"]
    recipe = replaced(block.text, {"https://api.anthropic.com": provider.url}) + CLAUDE_HANDLER
    for customer, job in serve(title, recipe, [ALL, ALL, APPROVAL, ALL, ALL]).items():
        results = [step.content.result for step in job.steps(content=True) if step.kind == "step"]
        assert results == [call.text for call in provider.calls[customer] if call.text]
        assert page_of(job.stream()) == []
