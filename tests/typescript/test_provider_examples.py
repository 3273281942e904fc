"""Type-check the TypeScript examples of the manual that need a provider or its prices, and run them on a mock."""

import os
from decimal import Decimal
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks, compile_typescript, reader, run
from tests.quiet import MOCK_HOST

pytestmark = pytest.mark.slow

NOTE = "runs: by tests/typescript/test_provider_examples.py"
ANSWER = "The Nile."
STAND_IN_FOR_CLAUDE = """#!/usr/bin/env node
const body = JSON.stringify({ model: 'claude-haiku-4-5', max_tokens: 128_000, messages: [] });
fetch(`${process.env.ANTHROPIC_BASE_URL}/v1/messages`, { method: 'POST', body })
  .then((reply) => reply.json())
  .then(({ content }) => process.stdout.write(content[0].text));
"""
DOWNLOAD = """import { Meter } from 'runstate-cluster-sdk';
const models = [{ id: 'new-model', match: { equals: 'new-model' }, prices: { input_mtok: 7, output_mtok: 9 } }];
globalThis.fetch = async () => Response.json([{ id: 'openai', name: 'OpenAI', api_pattern: 'none', models }]);
"""
CALL_OF_A_NEW_MODEL = """const usage = { inputTokens: 1_000_000, outputTokens: 0 };
const meter = new Meter('openai', { budget: 50, provider: 'openai' });
await meter.call('new-model', (call) => call.reportUsage(usage), { inputTokens: 1 });
"""


def test_examples_print_the_answer_and_are_charged_the_bill(tmp_path: Path) -> None:
    examples = [block for page in ("llm.md", "frameworks.md") for block in blocks(DOCS / page) if block.note == NOTE]
    examples = [block for block in examples if "updatePrices" not in block.text]
    assert len(examples) == 2
    (tmp_path / "node_modules").mkdir()
    for name in ("openai", "ai", "@ai-sdk"):
        (tmp_path / "node_modules" / name).symlink_to(PACKAGE / "node_modules" / name)
    compile_typescript({"examples": examples}, tmp_path)
    for block in examples:
        block.printed = ANSWER

    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(text=ANSWER)
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        run(examples, reader({**server.environ(), **mock}, "default"), tmp_path / "examples", warns=[MOCK_HOST])
        rs = server.client()
        assert Decimal(rs.scope(rs.run_id()).budget("openai").status()["spent"]) == provider.bill > 0


@pytest.mark.parametrize(
    ("options", "error"), [("attempts: 1", "RetryLater(0)"), ("durable: true, backoff: 0", "TypeError('bug')")]
)
def test_ai_sdk_recipe_passes_the_error_of_a_tool_on_to_its_job(tmp_path, options, error):
    (block,) = (block for block in blocks(DOCS / "frameworks.md") if block.note == NOTE)
    block.text = (
        block.text.replace("durable: true", options)
        .replace("{ Meter }", "{ Meter, RetryLater }")
        .replace("async function research", "let calls = 0;\nasync function research")
        .replace("  return `${name} has", f"  if (++calls === 1) throw new {error};\n  return `${{name}} has")
    )
    block.printed = "acme has 120 employees"
    (tmp_path / "node_modules").mkdir()
    for name in ("ai", "@ai-sdk"):
        (tmp_path / "node_modules" / name).symlink_to(PACKAGE / "node_modules" / name)
    compile_typescript({"examples": [block]}, tmp_path)
    with runstate.testing.server() as server, Provider() as provider:
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        run([block], reader({**server.environ(), **mock}, "default"), tmp_path / "examples", warns=[MOCK_HOST, "bug"])
        assert len(provider.requests) == 3


def test_endpoint_example_meters_a_subprocess(tmp_path):
    (block,) = (block for block in blocks(DOCS / "endpoint.md") if block.note == NOTE)
    (tmp_path / "claude").write_text(STAND_IN_FOR_CLAUDE)
    (tmp_path / "claude").chmod(0o700)
    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(text=ANSWER)
        block.text = block.text.replace("https://api.anthropic.com", provider.url)
        compile_typescript({"examples": [block]}, tmp_path)
        block.printed, environ = ANSWER, reader(server.environ(), "default")
        environ["PATH"] = f"{tmp_path}{os.pathsep}{environ['PATH']}"
        run([block], environ, tmp_path / "examples", warns=[MOCK_HOST])
        assert Decimal(server.client().budgets.spending("anthropic")["total"]) == provider.bill > 0


def test_meter_uses_the_prices_that_the_example_loads(tmp_path):
    (block,) = (block for block in blocks(DOCS / "llm.md") if "updatePrices" in block.text)
    block.text = f"{DOWNLOAD}{block.text}{CALL_OF_A_NEW_MODEL}"
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node_modules" / "@pydantic").symlink_to(PACKAGE / "node_modules" / "@pydantic")
    compile_typescript({"examples": [block]}, tmp_path)
    with runstate.testing.server() as server:
        run([block], reader(server.environ(), "default"), tmp_path / "examples")
        assert Decimal(server.client().budgets.spending("openai")["total"]) == 7
