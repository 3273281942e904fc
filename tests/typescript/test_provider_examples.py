"""Type-check the TypeScript examples of the manual that need a provider or its prices, and run them on a mock."""

import os
from dataclasses import replace
from decimal import Decimal
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from tests.frameworks import environments, mcp_server
from tests.integration.support.doc_examples import Block, blocks, compile_typescript, reader, run
from tests.quiet import MOCK_HOST

pytestmark = pytest.mark.slow

NOTE = "runs: by tests/typescript/test_provider_examples.py"
ANSWER = "The Nile."
CHECKED = ("runstate.serve()", "runstate.serve({ checkReplay: true })")
STAND_IN_FOR_CLAUDE = """#!/usr/bin/env node
const body = JSON.stringify({ model: 'claude-haiku-4-5', max_tokens: 128_000, messages: [] });
fetch(`${process.env.ANTHROPIC_BASE_URL}/v1/messages`, { method: 'POST', body })
  .then((reply) => reply.json())
  .then(({ content }) => process.stdout.write(content[0].text));
"""
STREAMING_HANDLER = """import { streamText } from 'ai';
async function stream(prompt: string): Promise<string> {
  const abortSignal = runstate.context()?.signal;
  const result = streamText({ model, tools, prompt, stopWhen, abortSignal, maxOutputTokens: 200 });
  for await (const part of result.stream) {
    if (part.type === 'error') throw part.error;
  }
  return result.text;
}
"""
TOOL_ERRORS = {
    "postponed": ("runstate.queue('tickets', runAgent, { attempts: 1 })", "RetryLater(0)"),
    "failed": ("runstate.agent('tickets', runAgent, { backoff: 0 })", "TypeError('bug')"),
}
# The program that serves each extension of the AI SDK's recipe, and what it prints.
EXTENSIONS = {
    "stream": (
        """const handle = stream;
        const use = async () => solve('How large is acme?');""",
        "acme has 120 employees",
    ),
    "mcp": (
        """const handle = async (prompt: string) =>
          (await generateText({ model, tools: mcpTools, prompt, stopWhen })).text;
        const use = async () => [await solve('Open an issue.'), await mcp.close()][0];""",
        "opened",
    ),
    "context": (
        """async function handle(prompt: string) {
          const booking = {};
          const tools: ToolSet = { holdSeat: holdSeat(booking) };
          await generateText({ model, tools, prompt, stopWhen });
          return Object.values(booking).join();
        }
        const use = () => solve('Seat 12A.');""",
        "confirmation of …",
    ),
}


def examples_in(*pages: str) -> list[Block]:
    return [block for page in pages for block in blocks(DOCS / page) if block.note == NOTE]


def with_failing_tool(recipe: Block, queue: str, error: str) -> Block:
    text = (
        recipe.text.replace("runstate.agent('tickets', runAgent)", queue)
        .replace("{ Meter }", "{ Meter, RetryLater }")
        .replace("async function research", "let calls = 0;\nasync function research")
        .replace("  return `${name} has", f"  if (++calls === 1) throw new {error};\n  return `${{name}} has")
    )
    return replace(recipe, text=text, printed="acme has 120 employees")


def extended(recipe: Block, extension: Block, program: str, printed: str) -> Block:
    definitions, serving, rest = recipe.text.partition("const solve =")
    rest = rest.replace(*CHECKED).replace(", runAgent)", ", handle)").replace("solve('How large is acme?')", "use()")
    return replace(recipe, text="\n".join([definitions, extension.text, program, serving + rest]), printed=printed)


@pytest.fixture(scope="module", params=["pinned", "newest"] if environments.DIRECTORY else ["pinned"])
def ai_sdk(request: pytest.FixtureRequest) -> str:
    """The release of the AI SDK."""
    return request.param


@pytest.fixture(scope="module")
def programs() -> dict[str, list[Block]]:
    """The programs of each test, by the name of their folder in `project`."""
    recipe, mcp = examples_in("frameworks.md")
    (context,) = examples_in("reference/llm.md")
    extensions = {"stream": Block("ts", STREAMING_HANDLER), "mcp": mcp, "context": context}
    answering = [*examples_in("../../sdk/typescript/README.md"), recipe]
    (endpoint,) = examples_in("endpoint.md")
    return {
        "answers": [replace(block, text=block.text.replace(*CHECKED), printed=ANSWER) for block in answering],
        **{name: [with_failing_tool(recipe, *failure)] for name, failure in TOOL_ERRORS.items()},
        **{name: [extended(recipe, block, *EXTENSIONS[name])] for name, block in extensions.items()},
        "endpoint": [replace(endpoint, printed=ANSWER)],
    }


@pytest.fixture(scope="module")
def project(ai_sdk: str, programs: dict[str, list[Block]], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All programs are compiled together, because tsc spends most of its time on the packages' declarations."""
    folder = tmp_path_factory.mktemp("examples")
    pinned = PACKAGE / "node_modules"
    chosen = environments.folder_of("AI SDK") / "node_modules" if ai_sdk == "newest" else pinned
    (folder / "node_modules").mkdir()
    for name, source in {"openai": pinned, "@pydantic": pinned, "ai": chosen, "@ai-sdk": chosen}.items():
        (folder / "node_modules" / name).symlink_to(source / name)
    compile_typescript(programs, folder)
    return folder


def test_examples_print_the_answer_and_are_charged_the_bill(programs, project):
    assert len(programs["answers"]) == 2
    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(text=ANSWER)
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        environ = reader({**server.environ(), **mock}, "default")
        run(programs["answers"], environ, project / "answers", warns=[MOCK_HOST])
        rs = server.client()
        assert Decimal(rs.scope(rs.run_id()).budget("openai").status()["spent"]) == provider.bill > 0


@pytest.mark.parametrize("name", TOOL_ERRORS)
def test_ai_sdk_recipe_passes_the_error_of_a_tool_on_to_its_job(programs, project, name):
    with runstate.testing.server() as server, Provider() as provider:
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        run(programs[name], reader({**server.environ(), **mock}, "default"), project / name, warns=[MOCK_HOST, "bug"])
        assert len(provider.requests) == 3


@pytest.mark.parametrize(
    ("statuses", "requests"),
    [([503] * 3, 5), ([400], 4)],  # the client tries a 503 three times, and a 400 discards the reply before it
    ids=["outage", "rejection"],
)
def test_streaming_agent_tries_again_after_an_error_in_a_later_turn(programs, project, statuses, requests):
    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(tool_arguments={"name": "acme"})
        provider.enqueue()
        for status in statuses:
            provider.enqueue(status=status, retry_after="0")
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        environ = reader({**server.environ(), **mock}, "default")
        run(programs["stream"], environ, project / "stream", warns=[MOCK_HOST, "failed"])
        assert len(provider.requests) == requests


def test_an_mcp_tool_of_the_ai_sdk_acts_once_although_its_job_is_replayed(programs, project, tmp_path):
    with runstate.testing.server() as server, Provider() as provider, mcp_server.serve(tmp_path) as (url, opened):
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test", "MCP_URL": url}
        run(programs["mcp"], reader({**server.environ(), **mock}, "default"), project / "mcp", warns=[MOCK_HOST])
        assert (opened(), len(provider.requests)) == (1, 2)


def test_the_state_of_an_ai_sdk_agent_is_the_same_in_a_replay(programs, project):
    with runstate.testing.server() as server, Provider() as provider:
        mock = {"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "test"}
        environ = reader({**server.environ(), **mock}, "default")
        run(programs["context"], environ, project / "context", warns=[MOCK_HOST])


def test_endpoint_example_meters_a_subprocess(programs, project, tmp_path):
    (tmp_path / "claude").write_text(STAND_IN_FOR_CLAUDE)
    (tmp_path / "claude").chmod(0o700)
    (compiled,) = (project / "endpoint").glob("*.js")
    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(text=ANSWER)
        compiled.write_text(compiled.read_text().replace("https://api.anthropic.com", provider.url))
        environ = reader(server.environ(), "default")
        environ["PATH"] = f"{tmp_path}{os.pathsep}{environ['PATH']}"
        run(programs["endpoint"], environ, project / "endpoint", warns=[MOCK_HOST])
        assert Decimal(server.client().budgets.spending("anthropic")["total"]) == provider.bill > 0
