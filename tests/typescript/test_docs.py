"""Type-check and run every TypeScript program in the manual and the SDK guide, and check the output shown below it."""

from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from ops.docgen import pages
from tests.integration.support.doc_examples import PAGE_WARNINGS, Block, compile_typescript, reader, run, sections

pytestmark = pytest.mark.slow

GUIDE = PACKAGE / "README.md"


def examples() -> dict[str, list[Block]]:
    """Return the programs that run together: a page's TypeScript, or a section of the guide with its Python."""
    found = {
        f"guide/{title}": [block for block in blocks if block.note is None]
        for title, blocks in sections(GUIDE.read_text(encoding="utf-8"))
    }
    for name, file in {**pages.sources(), "README": pages.ROOT / "README.md"}.items():
        if file != GUIDE and not name.startswith("inside/") and "```ts\n" in (text := file.read_text(encoding="utf-8")):
            found[name] = [
                block for _, blocks in sections(text) for block in blocks if block.language == "ts" and not block.note
            ]
    return {name: blocks for name, blocks in found.items() if blocks}


EXAMPLES = examples()


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("examples")
    compile_typescript(EXAMPLES, folder)
    return folder


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_print_the_documented_output(project: Path, name: str) -> None:
    with runstate.testing.server() as server:
        run(EXAMPLES[name], reader(server.environ(), "default"), project / name, warns=PAGE_WARNINGS.get(name, ()))


@pytest.mark.parametrize("guide", ["runs", "once", "claims", "jobs", "quotas", "budgets", "events", "llm"])
def test_guide_has_an_example_with_its_output(guide: str) -> None:
    assert any(block.printed for block in EXAMPLES.get(guide, []))
