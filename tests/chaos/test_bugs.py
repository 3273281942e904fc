"""Each injected bug still patches an existing server function."""

import subprocess
import sys

import pytest

from chaos.bugs import BUGS
from chaos.harness.builds import tree_environ

pytestmark = pytest.mark.slow

# The bugs are injected one after another into one process, because importing the server takes most of the time.
INJECT_ALL = """
import sys
import runstate_statemachine.machine, runstate_api.cli.node.serve
from chaos.bugs import BUGS

def functions():
    modules = [m for n, m in sys.modules.items() if n.startswith("runstate_")]
    places = modules + [v for m in modules for v in vars(m).values() if isinstance(v, type)]
    return {(id(place), name): value for place in places for name, value in vars(place).items() if callable(value)}

for bug, inject in BUGS.items():
    before = functions()
    inject()
    after = functions()
    changed = [name for name in before if before[name] is not after[name]]
    added = after.keys() - before.keys()
    assert changed and not added, (bug, changed, added)
    print(bug)
"""


def test_each_bug_patches_an_existing_function() -> None:
    ran = subprocess.run(
        [sys.executable, "-c", INJECT_ALL], env=tree_environ(), capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.split() == list(BUGS)
