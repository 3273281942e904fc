"""The registry alone declares everything, because commands such as `runstate backup` import no more than that."""

import subprocess
import sys

PROGRAM = """
import importlib, pkgutil
import runstate_statemachine.registry
from runstate_statemachine.core.declarations import EVENT_TYPES, OPERATIONS, QUERIES
from runstate_statemachine.store.tables import TABLES

registered = {*TABLES, *OPERATIONS, *QUERIES, *EVENT_TYPES}
for module in pkgutil.walk_packages(runstate_statemachine.__path__, "runstate_statemachine."):
    importlib.import_module(module.name)
print(sorted({*TABLES, *OPERATIONS, *QUERIES, *EVENT_TYPES} - registered))
"""


def test_no_module_outside_the_registry_declares_anything():
    assert subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True).stdout == "[]\n"
