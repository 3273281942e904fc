"""Each Python recipe of `frameworks.md` stops at a cap, and resumes as a sub-agent after a wait and a kill.

The frameworks in `PACKAGES` conflict with each other and with the pins. Their tests exist only if FRAMEWORK_VENVS names
a directory that has a virtual environment for each, under its title. CONTRIBUTING.md says how to create those.
"""

import os
import sys
from contextlib import ExitStack, closing

import pytest

import runstate
from chaos.harness.builds import tree_environ
from chaos.harness.waiting import HANG_SECONDS, eventually
from tests.frameworks.conftest import GUIDE
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings
from tests.typescript.peers import Peer

PACKAGES = {
    "CrewAI": "crewai",
    "Agno": "agno openai",
    "DSPy": "dspy litellm",
    "AutoGen": "autogen-agentchat autogen-ext[openai]",
    "Strands": "strands-agents[openai]",
    "mini-swe-agent": "mini-swe-agent",
}
COMPLETE = ("OpenAI Agents SDK", "pydantic-ai", "LangGraph")  # these recipes extend no other
PYTHONS = dict.fromkeys((*COMPLETE, "LiteLLM"), sys.executable)
if VENVS := os.environ.get("FRAMEWORK_VENVS"):
    PYTHONS |= {title: f"{VENVS}/{title}/bin/python" for title in PACKAGES}
OFFLINE = {"LITELLM_LOCAL_MODEL_COST_MAP": "True", "AGNO_TELEMETRY": "false", "CREWAI_DISABLE_TELEMETRY": "true"}

WORKER = """
handle = getattr(run_agent, "handler", run_agent)
clerks = runstate.agent("clerks", handle, attempts=2, backoff=0, lease="10m")
plain = runstate.queue("plain", handle, fail_at_cap=True, attempts=1, lease="10m")
leads = runstate.agent("leads", lambda tickets: clerks.gather(tickets), pause_after=0, lease="10m")
runstate.serve(queues=[clerks, plain, leads], check_replay=True)
"""


def shell_turn(command):
    return {"tool": "bash", "tool_arguments": {"command": command}, "repeat_tool": True}


# The provider's first reply to an agent, and its later ones.
TOOL_TURNS = ({"tool": "refund", "tool_arguments": {"order": "17", "amount": 12}}, {})
TURNS = {
    "DSPy": (TOOL_TURNS[0], {"tool": "submit", "tool_arguments": {"answer": "refunded 12"}, "repeat_tool": True}),
    "mini-swe-agent": (
        shell_turn("echo ran >> commands; until [ -f approved ]; do sleep 0.1; done"),
        shell_turn("echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT; echo refunded 12"),
    ),
}


@pytest.fixture
def start_worker(title, tmp_path, memory):
    titles = [title] if title in COMPLETE else ["More frameworks", title]
    script = tmp_path / "worker.py"
    script.write_text(
        "\n".join([f"import os; os.chdir({str(tmp_path)!r})", *(GUIDE[each][0].text for each in titles), WORKER])
    )
    environ = showing_warnings(tree_environ() | memory.environ() | OFFLINE | {"HOME": str(tmp_path)})

    def start(name):
        command = [PYTHONS[title], str(script)]
        return stack.enter_context(closing(Peer(name, command, tmp_path / f"{name}.log", environ=environ)))

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize("title", PYTHONS)
def test_sub_agents_resume_after_a_wait_and_a_kill_and_stop_at_a_cap(title, start_worker, provider, memory, tmp_path):
    first, later = TURNS.get(title, TOOL_TURNS)
    has_shell = title == "mini-swe-agent"
    clerks = runstate.queue("clerks")
    provider.configure(**first)
    lead = runstate.queue("leads").send(["Refund order 17 for Acme.", "Refund order 17 for Globex."])
    victim = start_worker("victim")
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
    assert [answer.strip() for answer in lead.result(HANG_SECONDS)] == ["refunded 12"] * 2, heir.output()
    assert len(provider.requests) == 6  # only the two that the kill cut off were repeated
    assert not has_shell or (tmp_path / "commands").read_text() == "ran\n" * 2
    assert_quiet(victim.output() + heir.output(), MOCK_HOST, "UserWarning: (Pydantic serializer|Resolved model)")

    provider.reset()
    with runstate.budget("openai", reserve="49"):
        provider.configure(**first, input_tokens=10_000_000)  # $1.50
    capped = clerks.send("Refund order 17 for Hooli.")
    eventually(lambda: capped.questions() or capped.status().state == "failed", what=heir.log_tail)
    for question in capped.questions():
        question.answer(True)
    with pytest.raises(runstate.TaskFailedError, match="budget 'openai' has 0"):
        capped.result(HANG_SECONDS)
    with pytest.raises(runstate.TaskFailedError, match="budget 'openai' has 0"):
        runstate.queue("plain").send("Say hello.").result(HANG_SECONDS)
    assert len(provider.requests) == 1
