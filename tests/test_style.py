"""Style rules that ruff does not have. Each test lists every file that breaks its rule."""

import ast

from tests.source_files import modules, parse, read

PACKAGES = ("statemachine", "cluster", "api", "sdk", "chaos")
VAGUE_NAMES = {"util", "utils", "helper", "helpers", "common", "manager", "base", "misc"}
MAX_LINES = 350
MAX_LINES_BY_FILE = {"cluster/core.py": 380, "cluster/journal.py": 365}


def test_module_names_are_specific():
    assert [path for path in modules(*PACKAGES, "ops", "tests") if VAGUE_NAMES & set(path.stem.split("_"))] == []


def test_source_files_are_short():
    lengths = {str(path): len(read(path).splitlines()) for path in modules(*PACKAGES)}
    assert {path: lines for path, lines in lengths.items() if lines > MAX_LINES_BY_FILE.get(path, MAX_LINES)} == {}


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
