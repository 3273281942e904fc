"""The errors and events in the state machine's source match the error table, the event catalogue and declarations."""

import ast
from collections.abc import Iterator
from pathlib import Path

import runstate_statemachine.machine  # noqa: F401 (declares every operation and event)
from runstate_statemachine.core.declarations import EVENT_TYPES, OPERATIONS
from runstate_statemachine.schema.errors import ERRORS
from tests.source_files import modules, parse


def test_raised_errors_are_in_the_error_table() -> None:
    for path in modules("statemachine"):
        for line, raised in refusals(parse(path)):
            assert raised in ERRORS, f"{path}:{line}: {raised}"


def refusals(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and the code of each ApiError that is constructed."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Name(id="ApiError"), args=[ast.Name(id=code), *_]) if code.isupper():
                yield node.lineno, code


def test_emitted_events_match_the_catalogue() -> None:
    """Event types built at run time cannot be found in the source. The test driver checks those."""
    written = {constant for path in modules("statemachine") for constant in constants(parse(path))}
    put_together = {"scope.cancelled", "scope.completed", "scope.expired"}  # f"scope.{state}"
    assert EVENT_TYPES.keys() <= written | put_together
    for path in modules("statemachine"):
        for line, type_ in emitted(parse(path)):
            assert type_ in EVENT_TYPES, f"{path}:{line}: {type_}"


def constants(tree: ast.AST) -> Iterator[str]:
    """Return every string constant in the source."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def emitted(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield each literal event type passed to an emit call, with its line."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(attr="emit"), args=[ast.Constant(value=str(type_)), *_]):
                yield node.lineno, type_
            case ast.Call(func=ast.Name(id="_emit"), args=[_, ast.Constant(value=str(type_)), *_]):
                yield node.lineno, type_


def test_operations_declare_the_errors_that_they_raise() -> None:
    """Covers each operation's own function. `conformance.py` covers the functions that it calls, at run time."""
    undeclared = []
    for declared in OPERATIONS.values():
        path = Path("statemachine", *declared.apply.__module__.split(".")).with_suffix(".py")
        functions = {node.name: node for node in ast.walk(parse(path)) if isinstance(node, ast.FunctionDef)}
        allowed = {error.code for error in declared.errors} | {"VALIDATION_FAILED"}
        raised = refusals(functions[declared.apply.__name__])
        undeclared += [f"{path}:{line}: {code}" for line, code in raised if code not in allowed]
    assert undeclared == []
