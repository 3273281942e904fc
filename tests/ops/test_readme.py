"""Run the three examples of the README with their commands."""

import json
from dataclasses import replace
from decimal import Decimal

from chaos.harness.builds import ROOT
from chaos.testbed.agent_provider import AgentProvider
from tests.integration.support.doc_examples import Block, blocks, reader, run
from tests.quiet import LOCAL_CLUSTER, MOCK_HOST

DRAFT = "Notes on: Answer this ticket: Where is order 17?"
QUESTION = f"{DRAFT}\nSend it? [y/n]"
SPENDING = Block("sh", "runstate up -- runstate spending --json > spending.json")


def test_examples_make_each_call_once_and_are_charged_their_bill(tmp_path):
    agent, run_agent, batch, run_batch, replay, run_replay = blocks(ROOT / "README.md")
    for program in (agent, batch, replay):
        (tmp_path / program.file).write_text(program.text)
    crash = replace(run_agent, text=f"! {run_agent.text.strip()} < /dev/null 2> log", printed=QUESTION)  # at its input
    approve = replace(run_agent, text=f"echo y | {run_agent.text}", printed=f"{QUESTION} {DRAFT}")
    run_batch = replace(run_batch, printed="… Notes on: Is this urgent? …\n" * 2)
    with AgentProvider() as provider:
        environ = reader({"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "mock"}, "app")
        commands = [crash, approve, run_batch, run_batch, run_replay, SPENDING]
        run(commands, environ, tmp_path, warns=[MOCK_HOST, LOCAL_CLUSTER])
    spending = json.loads((tmp_path / "spending.json").read_text())
    assert sum(row["calls"] for row in spending) == len(provider.requests) == 3
    assert sum(Decimal(row["amount"]) for row in spending) == provider.bill
