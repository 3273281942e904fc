"""Each injected bug still patches an existing server function."""

import subprocess
import sys

import pytest

from chaos.bugs import BUGS
from chaos.harness.builds import tree_environ

pytestmark = pytest.mark.slow

CHANGED = """
import gc, sys
import runstate_statemachine.machine, runstate_api.cli.node.serve
from chaos.bugs import BUGS

def functions():
    modules = [m for n, m in sys.modules.items() if n.startswith("runstate_")]
    places = modules + [v for m in modules for v in vars(m).values() if isinstance(v, type)]
    return {(id(place), name): value for place in places for name, value in vars(place).items() if callable(value)}

before = functions()
BUGS[sys.argv[1]]()
after = functions()
changed = [name for name in before if before[name] is not after[name]]
added = after.keys() - before.keys()
assert changed and not added, (changed, added)
"""


@pytest.mark.parametrize("name", BUGS)
def test_each_bug_patches_an_existing_function(name: str) -> None:
    ran = subprocess.run(
        [sys.executable, "-c", CHANGED, name], env=tree_environ(), capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
