"""Eight customers share a limiter with two slots in a TypeScript worker, however that is loaded or bundled."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.request import urlopen

import pytest

import runstate
from chaos.harness.ports import PortBlock
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.frameworks.customers import APPROVAL, BUDGETS, CustomerProvider, serve_customers
from tests.frameworks.environments import folder_of
from tests.frameworks.recipe_workers import OFFLINE, copy_sdk, needs_environments
from tests.frameworks.recipe_workers import start_worker as start_worker
from tests.frameworks.test_customers import answer_for, assert_own_calls
from tests.typescript.tools import TOOLS

pytestmark = needs_environments

NODE = shutil.which("node")
IMPORTS = """
import { ChatOpenAI } from '@langchain/openai';
import runstate, { Meter } from 'runstate-cluster-sdk';
"""
REQUIRES = """
const { ChatOpenAI } = require('@langchain/openai');
const { default: runstate, Meter } = require('runstate-cluster-sdk');
"""
AGENT = f"""
const prices = {{ 'gpt-4o-mini': {{ input: '0.15', output: '0.60' }} }};
new Meter('openai', {{ budgets: {json.dumps(BUDGETS)}, prices }}).instrument();
const model = new ChatOpenAI({{ model: 'gpt-4o-mini', maxConcurrency }});

async function solve(prompt) {{
  const {{ text }} = await limit(() => model.invoke(prompt));
  await runstate.ask(text);
  return text;
}}
runstate.agent('clerks', solve, {{ stream: true, keepHistory: '1h', attempts: 1, lease: '10m' }});
"""
LANGCHAIN = "const maxConcurrency = 2;\nconst limit = (work) => work();" + AGENT
SERVE = "runstate.serve({ checkReplay: true });"
OTHER_LIMITERS = {
    "p-limit": "const enqueue = Limiter(2);",
    "p-queue": "const queue = new Limiter({ concurrency: 2 });\nconst enqueue = (task) => queue.add(task);",
    "bottleneck": "const queue = new Limiter({ maxConcurrent: 2 });\nconst enqueue = (task) => queue.schedule(task);",
}
# The route evaluates the agent's module again, with its own copies of the SDK and of LangChain.
NEXT_FILES = {
    "agent.js": IMPORTS + LANGCHAIN + f"export const serve = () => {{ {SERVE} }};",
    "instrumentation.js": """export async function register() {
  if (process.env.NEXT_RUNTIME === 'nodejs') (await import('./agent.js')).serve();
}""",
    "app/route.js": "import '../agent.js';\nexport const GET = () => new Response('loaded');",
}


@pytest.fixture
def provider_class():
    return CustomerProvider


@pytest.fixture
def project(provider):
    """A folder with the SDK. It lies inside the environment, because Next.js follows no link out of its root."""
    provider.script = lambda customer: [{"text": answer_for(customer)}]
    with TemporaryDirectory(dir=folder_of("Limiters")) as folder:
        copy_sdk(Path(folder, "node_modules"))
        yield Path(folder)


def write(file, text):
    file.parent.mkdir(exist_ok=True)
    file.write_text(text)
    return str(file)


def bundle(project, *options):
    output = str(project / "bundle.cjs")
    source = write(project / "worker.mjs", IMPORTS + LANGCHAIN + SERVE)
    esbuild = [TOOLS / "esbuild", source, "--bundle", "--minify", "--platform=node", f"--outfile={output}", *options]
    subprocess.run(esbuild, check=True, capture_output=True)
    return output


def assert_customers_stay_apart(worker, provider, memory):
    assert_own_calls(serve_customers(worker, provider, memory.client(), [2, APPROVAL]), provider)


@pytest.mark.parametrize("form", ["ES module", "CommonJS", "esbuild"])
def test_instrument_alone_binds_langchains_limiter(project, start_worker, provider, memory, form):
    if form == "ES module":
        script = write(project / "worker.mjs", IMPORTS + LANGCHAIN + SERVE)
    elif form == "CommonJS":
        script = write(project / "worker.cjs", REQUIRES + LANGCHAIN + SERVE)
    else:
        script = bundle(project)
    assert_customers_stay_apart(start_worker("worker", [NODE, script]), provider, memory)


@pytest.mark.parametrize("bundler", ["turbopack", "webpack"])
def test_instrument_alone_binds_langchains_limiter_in_nextjs(project, start_worker, provider, memory, bundler):
    for name, text in NEXT_FILES.items():
        write(project / name, text)
    write(
        project / "next.config.mjs", f"export default {{ turbopack: {{ root: {json.dumps(str(project.parent))} }} }};"
    )
    next_js = [NODE, str(project.parent / "node_modules/next/dist/bin/next")]
    build = subprocess.run(
        [*next_js, "build", f"--{bundler}", project],
        env=os.environ | OFFLINE,
        capture_output=True,
        text=True,
        check=False,
    )
    assert build.returncode == 0, build.stdout + build.stderr
    with PortBlock() as block:
        port = str(block.ports[0])
        worker = start_worker("worker", [*next_js, "start", str(project), "--hostname", "127.0.0.1", "--port", port])
        eventually(lambda: "Ready" in worker.output(), what=worker.log_tail)
        with urlopen(f"http://127.0.0.1:{port}", timeout=HANG_SECONDS) as response:
            assert response.read() == b"loaded"
        assert_customers_stay_apart(worker, provider, memory)


def test_a_bundled_langchain_that_the_sdk_cannot_reach_is_refused_once_jobs_overlap(project, start_worker, provider):
    def send(customer):
        with runstate.use(runstate.child("ticket", tags={"customer": customer})):
            return runstate.agent("clerks").send(f"Refund the last order of {customer}.")

    worker = start_worker("worker", [NODE, bundle(project, "--external:runstate-cluster-sdk")])
    send("Acme")
    eventually(lambda: provider.calls["Acme"], what=worker.log_tail)
    with pytest.raises(runstate.TaskFailedError, match="cannot reach the copy of @langchain/core"):
        send("Globex").result(HANG_SECONDS)
    provider.released = 1
    assert provider.stats()["requests"] == 1


@pytest.mark.parametrize("package", OTHER_LIMITERS)
def test_call_through_binds_another_limiter(project, start_worker, provider, memory, package):
    limiter = f"""import Limiter from '{package}';
{OTHER_LIMITERS[package]}
const maxConcurrency = Infinity;
const limit = (work) => runstate.callThrough(enqueue, work);"""
    script = write(project / "worker.mjs", IMPORTS + limiter + AGENT + SERVE)
    assert_customers_stay_apart(start_worker("worker", [NODE, script]), provider, memory)
