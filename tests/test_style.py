"""Style rules that ruff does not have. Each test lists every file that breaks its rule."""

import ast

from tests.source_files import modules, parse


def test_long_public_functions_of_the_state_machine_have_docstrings():
    undocumented = [
        f"{path}:{node.lineno}: {node.name}"
        for path in modules("statemachine")
        for node in parse(path).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and not node.name.startswith("_")
        and len(node.body) > 3
        and ast.get_docstring(node) is None
    ]
    assert undocumented == []


def test_every_test_folder_is_a_package():
    files = set(modules("tests"))
    assert {path.with_name("__init__.py") for path in files} - files == set()
