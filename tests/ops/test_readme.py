"""Run the swarm of the README with its one command."""

import json
from dataclasses import replace
from decimal import Decimal

from chaos.harness.builds import ROOT
from chaos.testbed.agent_provider import TOPICS, AgentProvider
from tests.integration.support.doc_examples import Block, blocks, reader, run
from tests.quiet import LOCAL_CLUSTER, MOCK_HOST

SPENDING = "runstate up -- runstate spending --json > spending.json"


def test_swarm_makes_each_call_once_and_is_charged_its_bill_although_every_job_is_replayed(tmp_path):
    swarm, start = blocks(ROOT / "README.md")
    checked = swarm.text.replace("serve, daemon", 'serve, kwargs={"check_replay": True}, daemon')
    assert checked != swarm.text
    (tmp_path / swarm.file).write_text(checked)
    with AgentProvider() as provider:
        environ = reader({"OPENAI_BASE_URL": f"{provider.url}/v1", "OPENAI_API_KEY": "mock"}, "app")
        notes = ["researchers: Notes on: … for “What causes tides?”"] * len(TOPICS)
        printed = "\n".join([*notes, "A mock report on “What causes tides?”.", "Publish? [y/n] published"])
        start = replace(start, text=f"echo y | {start.text}", printed=printed)
        run([start, Block("sh", SPENDING)], environ, tmp_path, warns=[MOCK_HOST, LOCAL_CLUSTER])
    (spent,) = json.loads((tmp_path / "spending.json").read_text())
    assert spent["calls"] == len(provider.requests) == 2 + len(TOPICS)
    assert Decimal(spent["amount"]) == provider.bill
