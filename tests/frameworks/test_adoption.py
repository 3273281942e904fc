"""Each recipe of `frameworks.md` stops at a cap, and resumes as a sub-agent after a wait and a kill.

`make test-frameworks` tests all recipes, in the environments of `environments.py`. Other runs test those in `PINNED`.
"""

import shutil
import sys
from contextlib import ExitStack, closing

import pytest

import runstate
from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.frameworks.conftest import GUIDE
from tests.frameworks.environments import DIRECTORY, NODE_PACKAGES, PYTHON_PACKAGES, folder_of
from tests.integration.support.doc_examples import Block, compile_typescript
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings
from tests.source_files import ROOT
from tests.typescript.peers import Peer

PINNED = ("OpenAI Agents SDK", "pydantic-ai", "LangGraph", "LiteLLM")
TITLES = (*PYTHON_PACKAGES, *NODE_PACKAGES) if DIRECTORY else PINNED
OFFLINE = {
    "AGNO_TELEMETRY": "false",
    "CREWAI_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "MASTRA_OFFLINE": "true",
    "MASTRA_TELEMETRY_DISABLED": "true",
}

PYTHON_WORKER = """
handle = getattr(run_agent, "handler", run_agent)
clerks = runstate.agent("clerks", handle, attempts=2, backoff=0, lease="10m", **options)
plain = runstate.queue("plain", handle, fail_at_cap=True, attempts=1, lease="10m")
leads = runstate.agent("leads", lambda tickets: clerks.gather(tickets), pause_after=0, lease="10m")
runstate.serve(queues=[clerks, plain, leads], check_replay=True)
"""
NODE_WORKER = """
const clerks = runstate.agent('clerks', runAgent, { attempts: 2, backoff: 0, lease: '10m' });
const plain = runstate.queue('plain', runAgent, { failAtCap: true, attempts: 1, lease: '10m' });
const leads = runstate.agent('leads', (tickets: string[]) => clerks.gather(tickets), { pauseAfter: 0, lease: '10m' });
await runstate.serve({ queues: [clerks, plain, leads], checkReplay: true });
"""


def shell_turn(command):
    return {"tool": "bash", "tool_arguments": {"command": command}, "repeat_tool": True}


# The provider's first reply to an agent, and its later ones.
TOOL_TURNS = ({"tool": "refund", "tool_arguments": {"order": "17", "amount": 12}}, {})
TURNS = {
    "DSPy": (TOOL_TURNS[0], {"tool": "submit", "tool_arguments": {"answer": "refunded 12"}, "repeat_tool": True}),
    "smolagents": (
        {"text": "<code>outcome = refund_order('17', 12)</code>"},
        {"text": "<code>final_answer(outcome)</code>"},
    ),
    "AI SDK": ({"tool": "refund", "tool_arguments": {"name": "Acme"}}, {}),
    "mini-swe-agent": (
        shell_turn("echo ran >> commands; until [ -f approved ]; do sleep 0.1; done"),
        shell_turn("echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; echo refunded 12"),
    ),
}


def write_python_worker(title, folder):
    """Write the recipe's worker, and return its command."""
    recipe = GUIDE[title][0].text
    if "import runstate" not in recipe:
        recipe = GUIDE["More frameworks"][0].text + recipe
    options = {"thread_pools": True} if "thread_pools=True" in recipe else {}
    script = folder / "worker.py"
    script.write_text("\n".join([recipe, f"options = {options}", PYTHON_WORKER]))
    return [str(folder_of(title) / "bin/python") if DIRECTORY else sys.executable, str(script)]


def write_node_worker(title, folder):
    """Check the types of the recipe's worker, compile it, and return its command."""
    definitions, _, _ = GUIDE[title][0].text.partition("const solve =")
    (folder / "node_modules").mkdir()
    for package in (folder_of(title) / "node_modules").iterdir():
        (folder / "node_modules" / package.name).symlink_to(package)
    compile_typescript({"recipe": [Block("ts", f"// worker.ts\n{definitions}{NODE_WORKER}")]}, folder)
    return [shutil.which("node"), str(folder / "recipe/worker.js")]


@pytest.fixture
def start_worker(title, tmp_path, memory, provider):
    command = write_node_worker(title, tmp_path) if title in NODE_PACKAGES else write_python_worker(title, tmp_path)
    settings = {
        "HOME": str(tmp_path),
        "PYTHONPATH": str(ROOT / "sdk"),
        "OPENAI_API_BASE": f"{provider.url}/v1",  # for LlamaIndex
        "GOOGLE_GEMINI_BASE_URL": provider.url,
        "GOOGLE_API_KEY": "test",
    }
    environ = showing_warnings(tree_environ() | memory.environ() | OFFLINE | settings)
    del environ["SSL_CERT_FILE"]  # google-genai rejects the empty one of `tree_environ`

    def start(name):
        worker = Peer(name, command, tmp_path / f"{name}.log", environ=environ, directory=tmp_path)
        return stack.enter_context(closing(worker))

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("title", TITLES)
def test_sub_agents_resume_after_a_wait_and_a_kill_and_stop_at_a_cap(title, start_worker, provider, memory, tmp_path):
    first, later = TURNS.get(title, TOOL_TURNS)
    has_shell = title == "mini-swe-agent"
    budget = "gemini" if title == "Google ADK" else "openai"
    outcome = "refunded" if title == "AI SDK" else "refunded 12"
    clerks = runstate.queue("clerks")
    provider.configure(**first)
    lead = runstate.queue("leads").send(["Refund order 17 for Acme.", "Refund order 17 for Globex."])
    victim = start_worker("victim")
    eventually(lambda: provider.requests or not victim.alive, what=victim.log_tail)
    assert victim.alive, victim.output()
    eventually(lambda: provider.stats()["calls"] == 2 and lead.status().state == "delayed", what=victim.log_tail)
    eventually(lambda: has_shell or len(lead.questions()) == 2, what=victim.log_tail)

    provider.configure(**later, delay_seconds=3600)
    (tmp_path / "approved").touch()
    for question in lead.questions():
        question.answer(True)
    eventually(lambda: provider.stats()["open"] == 2, what=victim.log_tail)
    victim.kill()

    provider.configure(delay_seconds=0)
    memory.advance(601)
    heir = start_worker("heir")
    assert [answer.strip() for answer in lead.result(HANG_SECONDS)] == [outcome] * 2, heir.output()
    assert len(provider.requests) == 6  # only the two that the kill cut off were repeated
    assert not has_shell or (tmp_path / "commands").read_text() == "ran\n" * 2
    assert_quiet(victim.output() + heir.output(), MOCK_HOST, "UserWarning: (Pydantic serializer|Resolved model)")

    provider.reset()
    with runstate.budget(budget, reserve="49"):
        provider.configure(**first, input_tokens=10_000_000)  # at least $1.50
    capped = clerks.send("Refund order 17 for Hooli.")
    eventually(lambda: capped.questions() or capped.status().state == "failed", what=heir.log_tail)
    for question in capped.questions():
        question.answer(True)
    with pytest.raises(runstate.TaskFailedError, match=f"budget '{budget}' has 0"):
        capped.result(HANG_SECONDS)
    with pytest.raises(runstate.TaskFailedError, match=f"budget '{budget}' has 0"):
        runstate.queue("plain").send("Say hello.").result(HANG_SECONDS)
    assert len(provider.requests) == 1
