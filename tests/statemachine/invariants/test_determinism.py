"""The state machine uses nothing that differs between processes, Python releases or runs.

`statemachine/ruff.toml` bans the modules. This file bans the built-ins, methods and operators.
"""

import ast
from collections.abc import Iterator

import pytest

from tests.source_files import modules, parse

# `hash` and `id` differ between processes. `open`, `print` and `input` are I/O. `float` and `round` are inexact.
# `vars`, `globals` and the like depend on the layout of the code.
IMPURE_BUILTINS = {
    "hash",
    "id",
    "open",
    "print",
    "input",
    "float",
    "round",
    "eval",
    "exec",
    "globals",
    "locals",
    "vars",
}

# They follow Unicode tables, which differ between Python releases.
UNICODE_METHODS = {"casefold", "capitalize", "title", "swapcase", "isalpha", "isalnum", "isdecimal", "isnumeric"}
UNICODE_METHODS |= {"isidentifier", "islower", "isupper", "istitle", "isprintable", "isspace", "expandtabs"}


def test_the_machine_is_pure() -> None:
    found = [f"{path}:{line}: {what}" for path in modules("statemachine") for line, what in impurities(parse(path))]
    assert found == []


def impurities(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield each construct that is forbidden in the state machine, with its line."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id=called)) if called in IMPURE_BUILTINS:
                yield node.lineno, f"{called}() is not the same on every node"
            case ast.Attribute(attr=method) if method in UNICODE_METHODS:
                yield node.lineno, f".{method} follows a Unicode table"
            case ast.Constant(value=float()):
                yield node.lineno, f"{node.value} is a float"
            case ast.BinOp(op=ast.Div()):
                yield node.lineno, "/ gives a float"
            case ast.For(iter=iterated) | ast.comprehension(iter=iterated) if is_set(iterated):
                yield iterated.lineno, "a set is in hash order"


def is_set(node: ast.expr) -> bool:
    match node:
        case ast.Set() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.BinOp(op=ast.BitOr() | ast.BitAnd() | ast.Sub() | ast.BitXor()):
            return is_set(node.left) or is_set(node.right)
    return False


@pytest.mark.parametrize(
    "source",
    ["hash(x)", "open('f')", "x.casefold()", "y = 0.5", "a / b", "[i for i in {1, 2}]", "for i in set(x) - y: ..."],
)
def test_impurities_are_found(source: str) -> None:
    assert list(impurities(ast.parse(source)))
