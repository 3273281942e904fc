"""Run the programs of `sdk/examples/recipes` that need no framework."""

import pytest

import runstate.testing
from tests.integration.support.doc_examples import Block, reader, run
from tests.sdk.support.pythons import SDK

pytestmark = pytest.mark.slow

OUTPUTS = {"dependencies.py": "release(api(schema()), page(schema()))", "batch.py": "87.50"}


@pytest.mark.parametrize("name", OUTPUTS)
def test_recipe_prints_its_result(name, tmp_path):
    program = Block("python", (SDK / "examples/recipes" / name).read_text(encoding="utf-8"), printed=OUTPUTS[name])
    with runstate.testing.server() as server:
        run([program], reader(server.environ(), "default"), tmp_path)
