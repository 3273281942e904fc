"""`once` keys name the SDK's public classes and functions as the releases did, wherever they have moved."""

import json
import os
import subprocess
import sys

import pytest

import runstate
import runstate.llm
import runstate.testing
from runstate._core.identity.definitions import full_name
from tests.earlier_build import RELEASED_LEVELS, baseline_id, baseline_tree

pytestmark = pytest.mark.slow

PRINT_NAMES = """
import inspect, json, runstate, runstate.llm, runstate.testing
from {module} import full_name
exports = [(module, name) for module in (runstate, runstate.llm, runstate.testing) for name in module.__all__]
print(json.dumps([
    [module.__name__, name, full_name(value)]
    for module, name in exports
    if inspect.isclass(value := getattr(module, name)) or inspect.isroutine(value)
]))
"""


@pytest.mark.parametrize("level", [level for level in RELEASED_LEVELS if level >= 8], ids=baseline_id)
def test_public_names_are_stored_as_in_a_release(level):
    environ = os.environ | {"PYTHONPATH": str(baseline_tree(level) / "sdk")}
    script = PRINT_NAMES.format(
        module="runstate._runtime.definitions" if level == 8 else "runstate._core.identity.definitions"
    )
    released = json.loads(subprocess.check_output([sys.executable, "-c", script], env=environ))
    modules = {module.__name__: module for module in (runstate, runstate.llm, runstate.testing)}
    kept = [
        (getattr(modules[module], name), stored) for module, name, stored in released if hasattr(modules[module], name)
    ]
    assert len(kept) > 100
    assert [full_name(value) for value, _ in kept] == [stored for _, stored in kept]
