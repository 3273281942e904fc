"""Type-check the TypeScript examples of `llm.md` and `frameworks.md` that call a provider, and run them on a mock."""

from decimal import Decimal
from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from chaos.testbed.llm_provider import Provider
from ops.docgen.pages import DOCS
from tests.integration.support.doc_examples import MOCK_HOST_WARNING, blocks, compile_typescript, reader, run

pytestmark = pytest.mark.slow

NOTE = "runs: by tests/typescript/test_provider_examples.py"
ANSWER = "The Nile."


def test_examples_print_the_answer_and_are_charged_the_bill(tmp_path: Path) -> None:
    examples = [block for page in ("llm.md", "frameworks.md") for block in blocks(DOCS / page) if block.note == NOTE]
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
        run(examples, reader({**server.environ(), **mock}, "default"), tmp_path / "examples", warns=MOCK_HOST_WARNING)
        rs = server.client()
        assert Decimal(rs.scope(rs.run_id()).budget("openai").status()["spent"]) == provider.bill > 0
