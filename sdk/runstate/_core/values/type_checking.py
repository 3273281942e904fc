"""Import a name that a module imports only under `if TYPE_CHECKING:`, because an annotation needs it at run time."""

from __future__ import annotations

import ast
import functools
import linecache
from collections.abc import Mapping
from contextlib import suppress
from typing import Any


def import_name(module: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Run the imports of this name alone, given the module's globals. Return a scope that has it, if one has worked."""
    scope = {each: module.get(each) for each in ("__name__", "__package__", "__spec__")}
    for statement in _guarded_imports(module.get("__file__") or "").get(name, ()):
        with suppress(Exception):  # a package of stubs exists only for the type checker
            exec(statement, scope)
    return scope


@functools.lru_cache(maxsize=256)
def _guarded_imports(path: str) -> dict[str, list[str]]:
    """Return the guarded import statements of a file, by the one name that each binds."""
    try:
        tree = ast.parse("".join(linecache.getlines(path)))
    except SyntaxError:  # the file has changed since it was imported
        return {}
    guards = (node for node in ast.walk(tree) if isinstance(node, ast.If))
    blocks = (guard.body for guard in guards if ast.unparse(guard.test).rpartition(".")[2] == "TYPE_CHECKING")
    imports: dict[str, list[str]] = {}
    for node in (node for block in blocks for node in block if isinstance(node, (ast.Import, ast.ImportFrom))):
        prefix = f"from {'.' * node.level}{node.module or ''} " if isinstance(node, ast.ImportFrom) else ""
        for alias in node.names:
            name = alias.asname or alias.name.partition(".")[0]
            imports.setdefault(name, []).append(f"{prefix}import {ast.unparse(alias)}")
    return imports
