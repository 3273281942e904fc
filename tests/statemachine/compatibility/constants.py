"""Print the numeric constants and the declared gates of the build in the current directory, as JSON.

The build may be any baseline from level 2 on. A constant is named `path: NAME`, with its path below the package.
"""

import ast
import json
from importlib import import_module
from pathlib import Path

from runstate_statemachine import machine
from runstate_statemachine.core.declarations import OPERATIONS
from runstate_statemachine.store.tables import TABLES

PACKAGE = Path(machine.__file__).parent


def constants():
    for path in PACKAGE.rglob("[a-z]*.py"):
        relative = path.relative_to(PACKAGE)
        module = import_module(".".join([PACKAGE.name, *relative.with_suffix("").parts]))
        for name in _assigned_names(path):
            if type(value := getattr(module, name, None)) in (int, float):
                yield f"{relative}: {name}", value


def declared_gates():
    for name, operation in OPERATIONS.items():
        yield f"operation {name}: since", operation.since
        for field, level in operation.later_fields.items():
            yield f"operation {name}: later field {field}", level
    for name, table in TABLES.items():
        if table.settled is not None:
            yield f"table {name}: segments_since", getattr(table, "segments_since", 2)  # added with level 4


def _assigned_names(path):
    for statement in ast.parse(path.read_bytes()).body:
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
            yield from (name.id for name in names if isinstance(name.ctx, ast.Store))


if __name__ == "__main__":
    print(json.dumps(dict([*constants(), *declared_gates()])))
