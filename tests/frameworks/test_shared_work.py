"""A framework's feature that would run one customer's work in the job of another is refused."""

import pytest

import runstate
from chaos.harness.waiting import eventually
from tests.frameworks.recipe_workers import needs_environments, recipe_of, write_worker
from tests.frameworks.recipe_workers import start_worker as start_worker
from tests.frameworks.test_customers import replaced

# Like LangGraph's stores for databases, this one embeds the queries of each batch in the task of its base class.
STORE_WORKER = """
import asyncio

from langchain_openai import OpenAIEmbeddings
from langgraph.store.base.batch import AsyncBatchedBaseStore

embeddings = OpenAIEmbeddings(model="text-embedding-3-small", check_embedding_ctx_length=False)
stores = []


class Store(AsyncBatchedBaseStore):
    async def abatch(self, searches):
        await embeddings.aembed_documents([search.query for search in searches])
        return [[] for _ in searches]


@runstate.step
async def recall(question: str) -> int:
    if CREATOR == "step" or not stores:
        stores.append(Store())
    return len(await stores[-1].asearch(("notes",), query=question))


async def main():
    if CREATOR == "worker":
        stores.append(Store())
    await runstate.aserve(queues=[runstate.agent("clerks", recall, lease="10m")])


asyncio.run(main())
"""
BACKGROUND_TASKS = {
    "import { createTool }": "import { Mastra } from '@mastra/core';\nimport { createTool }",
    "    id: 'refund',": "    id: 'refund',\n    background: { enabled: true },",
    "async function runAgent": "new Mastra({ agents: { clerk }, backgroundTasks: { enabled: true } });\n"
    "async function runAgent",
}
MASTRA_WORKER = "await runstate.serve({ queues: [runstate.agent('clerks', runAgent, { lease: '10m' })] });\n"


def ask_as(customer, worker):
    """Return the final status of a customer's job, and its bill."""
    with runstate.use(request := runstate.child("ticket", key=customer)):
        job = runstate.agent("clerks").send(f"Refund the last order of {customer}.")
    eventually(lambda: not worker.alive or job.status().state in ("succeeded", "failed"), what=worker.log_tail)
    assert worker.alive, worker.output()
    return job.status(), request.spent("openai")


@pytest.fixture(autouse=True)
def budget(memory):
    runstate.setup(budgets={"openai": 5})


@pytest.mark.parametrize(("creator", "served"), [("step", 2), ("first job", 1), ("worker", 0)])
def test_langgraphs_async_store_embeds_only_for_the_job_that_created_it(
    start_worker, provider, tmp_path, creator, served
):
    program = f"{recipe_of('LangGraph')}CREATOR = {creator!r}\n{STORE_WORKER}"
    worker = start_worker("worker", write_worker("LangGraph", program, tmp_path))
    outcomes = [ask_as(customer, worker) for customer in ["Acme", "Globex"]]
    assert [(status.state, bill > 0) for status, bill in outcomes[:served]] == [("succeeded", True)] * served
    for status, bill in outcomes[served:]:
        assert (status.attempt, bill, "create that object inside the handler" in status.error) == (1, 0, True)
    assert provider.stats()["requests"] == served


@needs_environments
@pytest.mark.parametrize("title", ["Mastra"])
def test_mastras_background_tasks_are_refused_before_the_first_call(start_worker, provider, tmp_path, title):
    program = replaced(recipe_of(title), BACKGROUND_TASKS) + MASTRA_WORKER
    status, _ = ask_as("Acme", start_worker("worker", write_worker(title, program, tmp_path)))
    assert (status.state, status.attempt, provider.stats()["requests"]) == ("failed", 1, 0)
    assert "Turn `backgroundTasks` off" in status.error
