"""Run the agent of `durable.md`, and the lead that `subagents.md` puts above it, in each language.

`histories.md` then inspects its job.
"""

import shutil
import sys
from contextlib import closing
from dataclasses import replace
from decimal import Decimal

import pytest

from chaos.harness import node_sdk
from chaos.harness.processes import Program
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import Block, blocks, compile_typescript, reader, run
from tests.quiet import MOCK_HOST, assert_quiet, showing_warnings

pytestmark = pytest.mark.slow

ANSWER = "The order has shipped."
CHECKED = {"python": "serve(check_replay=True)", "ts": "serve({ checkReplay: true })"}


def files_in(language: str) -> list[Block]:
    found = [*blocks(DOCS / "durable.md"), *blocks(DOCS / "subagents.md")]
    return [block for block in found if block.note and block.language == language]


def for_the_lead(block: Block) -> Block:
    """Edit the worker or the producer as `subagents.md` says."""
    return replace(block, text=block.text.replace("support", "lead").replace("solve", "manage"))


@pytest.mark.parametrize("language", ["python", "ts"])
@pytest.mark.parametrize("has_lead", [False, True], ids=["alone", "under a lead"])
def test_agent_answers_and_a_repeated_key_costs_nothing(memory, provider, tmp_path, language, has_lead):
    support, worker, producer, lead = files_in(language)
    worker = replace(worker, text=worker.text.replace("serve()", CHECKED[language]))
    producer.printed = ANSWER
    if has_lead:
        worker, producer = for_the_lead(worker), for_the_lead(producer)
        producer.printed = f"…{ANSWER}…"
        provider.enqueue(tool_arguments={"tickets": ["Where is order 17?", "Where is order 18?"]})

    folder = tmp_path / "project"
    if language == "python":
        folder.mkdir()
        for block in (support, worker, lead):
            (folder / block.file).write_text(block.text)
        command = [sys.executable, "worker.py"]
    else:
        if problem := node_sdk.node_problem():
            pytest.skip(problem)
        (tmp_path / "node_modules").mkdir()
        for name in ("@pydantic", "ai", "@ai-sdk", "zod"):
            (tmp_path / "node_modules" / name).symlink_to(node_sdk.PACKAGE / "node_modules" / name)
        compile_typescript({folder.name: [support, worker, producer, lead]}, tmp_path)
        command = [shutil.which("node"), "worker.js"]

    environ = reader(memory.environ(), "default")
    program = Program("worker", command, tmp_path / "log", environ=showing_warnings(environ), directory=folder)
    with closing(program):
        run([producer, producer], environ, folder)
        assert_quiet(program.output(), MOCK_HOST)
    assert len(provider.requests) == (6 if has_lead else 2)
    rs = memory.client(run="default")
    assert Decimal(rs.scope(rs.run_id()).budget("openai").status()["spent"]) == provider.bill


def test_job_is_found_replayed_and_forked(memory, provider, tmp_path):
    support, worker, producer, _ = files_in("python")
    (tmp_path / support.file).write_text(support.text.replace('agent("support"', 'agent("support", keep_history="7d"'))
    (tmp_path / worker.file).write_text(worker.text)
    (inspector,) = blocks(DOCS / "histories.md")
    inspector.printed = f"…Where is order 17?…function_call_output…\n{ANSWER}"
    environ = reader(memory.environ(), "default")
    command = [sys.executable, worker.file]
    with closing(Program("worker", command, tmp_path / "log", environ=environ, directory=tmp_path)):
        run([replace(producer, printed=ANSWER), inspector], environ, tmp_path)
    assert len(provider.requests) == 3  # the replay has sent none, and the fork one
