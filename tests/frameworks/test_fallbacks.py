"""Run the fallback recipes of `sdk/examples/frameworks` in an agent, which replays after each of its questions."""

from decimal import Decimal

import pytest

from chaos.harness.node_sdk import PACKAGE
from chaos.testbed.llm_provider import Provider
from tests.integration.support.doc_examples import Block, compile_typescript, reader, run
from tests.quiet import MOCK_HOST
from tests.source_files import ROOT

FILES = {"python": "fallback.py", "ts": "fallback.ts"}
AGENTS = {
    "python": """
import asyncio

@runstate.agent("questions", attempts=1)
async def solve(questions: list[str]) -> str:
    answers = []
    for question in questions:
        answers.append(await answer(question))
        await runstate.areceive("next", timeout="10m")
    return " ".join(answers)

async def main():
    worker = asyncio.ensure_future(runstate.aserve(check_replay=True))
    job = await solve.asend(["Name a river.", "And another."])

    async def model_calls():
        return [each.kind for each in await job.asteps()].count("model")

    for calls in (2, 4):
        while (await job.astatus()).state != "delayed" or await model_calls() < calls:
            await asyncio.sleep(0.05)
        await job.asend("next", True)
    print(await job.aresult())
    await runstate.afinish()
    await worker

asyncio.run(main())
""",
    "ts": """
import runstate from 'runstate-cluster-sdk';

const solve = runstate.agent('questions', async (questions: string[]) => {
  const answers = [];
  for (const question of questions) {
    answers.push(await answer(question));
    await runstate.receive('next', { timeout: '10m' });
  }
  return answers.join(' ');
}, { attempts: 1 });

const worker = runstate.serve({ checkReplay: true });
const job = await solve.send(['Name a river.', 'And another.']);
const modelCalls = async () => (await job.steps()).filter(({ kind }) => kind === 'model').length;
for (const calls of [2, 4]) {
  while ((await job.status()).state !== 'delayed' || (await modelCalls()) < calls) {
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  await job.send('next', true);
}
console.log(await job.result());
await runstate.finish();
await worker;
""",
}


@pytest.mark.parametrize("language", AGENTS)
def test_an_agent_falls_back_after_a_429_and_during_its_pause(memory, provider, tmp_path, language):
    recipe = (ROOT / "sdk/examples/frameworks" / FILES[language]).read_text("utf-8")
    program = Block(language, recipe + AGENTS[language], printed="Nile Nile")
    if language == "ts":
        (tmp_path / "node_modules").mkdir()
        for name in ("ai", "@ai-sdk", "@pydantic"):
            (tmp_path / "node_modules" / name).symlink_to(PACKAGE / "node_modules" / name)
        compile_typescript({"recipe": [program]}, tmp_path)
    provider.configure(text="Nile")
    with Provider() as primary:
        primary.configure(status=429, retry_after="7200")
        mocks = {
            "ANTHROPIC_BASE_URL": primary.url + ("/v1" if language == "ts" else ""),
            "OPENAI_BASE_URL": f"{provider.url}/v1",
            "ANTHROPIC_API_KEY": "test",
            "OPENAI_API_KEY": "test",
        }
        folder = tmp_path / "recipe" if language == "ts" else tmp_path
        environ = reader(memory.environ() | mocks, "default")
        run([program], environ, folder, warns=[MOCK_HOST, "the call of model .* failed"])
        assert (len(primary.requests), len(provider.requests)) == (1, 2)
    client = memory.client()
    assert Decimal(client.scope(client.run_id()).budget("models").status()["spent"]) == provider.bill > 0
