"""Run the Python recipe of endpoint.md. A stand-in replaces the Claude Agent SDK, which starts Claude Code."""

import asyncio
import sys
from collections import defaultdict
from decimal import Decimal
from types import SimpleNamespace

import httpx
import pytest

import runstate.testing
from chaos.harness.waiting import HANG_SECONDS
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import blocks


class AgentSdk:
    """Makes one model call for each query, and keeps the prompts of each session."""

    ResultMessage = SimpleNamespace

    class ClaudeAgentOptions(SimpleNamespace):
        resume = None
        session_id = None

    def __init__(self):
        self.sessions = defaultdict(list)

    def get_session_messages(self, session, directory):
        return self.sessions[session]

    async def query(self, prompt, options):
        self.sessions[options.resume or options.session_id].append(prompt)
        body = {"model": "claude-sonnet-4-5", "max_tokens": 100, "messages": [{"role": "user", "content": prompt}]}
        async with httpx.AsyncClient(trust_env=False, timeout=HANG_SECONDS) as client:
            response = await client.post(f"{options.env['ANTHROPIC_BASE_URL']}/v1/messages", json=body)
        yield self.ResultMessage(result=response.raise_for_status().json()["content"][0]["text"])


@pytest.fixture
def scene(monkeypatch):
    agent_sdk = AgentSdk()
    monkeypatch.setitem(sys.modules, "claude_agent_sdk", agent_sdk)
    with runstate.testing.server() as server, Provider() as provider:
        provider.configure(text="Done.")

        def load(function):
            (block,) = (each for each in blocks(DOCS / "endpoint.md") if f"async def {function}(" in each.text)
            names = {"__name__": "recipe"}
            exec(block.text.replace("https://api.anthropic.com", provider.url), names)
            return names[function]

        yield SimpleNamespace(load=load, server=server, provider=provider, sessions=agent_sdk.sessions)


def test_step_is_charged_and_continues_its_session_in_the_next_attempt(scene):
    work = scene.load("work")
    scene.provider.enqueue(status=500)

    @runstate.agent("coders", backoff=0, lease="10m")
    async def coders(task):
        return await work(task, "workspace")

    async def main():
        worker = asyncio.create_task(runstate.aserve(queues=[coders], handle_signals=False))
        result = await coders("Fix the test.")
        await runstate.afinish()
        await worker
        return result

    assert asyncio.run(main()) == "Done."
    assert list(scene.sessions.values()) == [["Fix the test.", "Continue."]]
    assert Decimal(scene.server.client().budgets.spending("anthropic")["total"]) == scene.provider.bill > 0
