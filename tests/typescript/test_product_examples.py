"""Type-check and run the programs in `test/examples`, which pin the names and call shapes that applications use."""

from pathlib import Path

import pytest

import runstate.testing
from chaos.harness.node_sdk import PACKAGE
from tests.integration.support.doc_examples import Block, compile_typescript, reader, run

pytestmark = pytest.mark.slow

PROGRAMS = {
    file.stem: [Block("ts", file.read_text(encoding="utf-8"))] for file in sorted(PACKAGE.glob("test/examples/*.ts"))
}

assert PROGRAMS, "no programs in test/examples"


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("examples")
    compile_typescript(PROGRAMS, folder)
    return folder


@pytest.mark.parametrize("name", PROGRAMS)
def test_example_compiles_and_runs(project: Path, name: str) -> None:
    with runstate.testing.server() as server:
        run(PROGRAMS[name], reader(server.environ(), "default"), project / name)
