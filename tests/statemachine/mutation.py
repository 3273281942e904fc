"""Mutation testing: change one operator, number or condition of the state machine and check that a test fails.

    nice python -m tests.statemachine.mutation leases claims --sample 40

The command prints the surviving mutants. Each one either needs a test or is equivalent to the original.

All tests are imported once, and the module's tests run once to record which functions they call. Each mutant then runs
in a fork with one function's code replaced. Only the tests that call that function run, fastest first, until one fails,
so a mutant takes a second or less. Assertions and error messages are not mutated.
"""

from __future__ import annotations

import argparse
import ast
import copy
import gc
import json
import os
import random
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from types import CodeType, FrameType, FunctionType

import pytest
from hypothesis import settings

HERE = Path(__file__).parent
SOURCE = HERE.parents[1] / "statemachine" / "runstate_statemachine"
ENDS_SECONDS = 300  # CPU time; a mutant that needs more loops forever and counts as killed
TESTED_SECONDS = 6.0  # test time per mutant, measured on the unmutated code
EXAMPLES = 15  # per Hypothesis test

PYTEST = ["-x", "-q", "-p", "no:cacheprovider", "--no-header", "--hypothesis-profile=mutation"]
PYTEST += ["-W", "ignore::pytest.PytestAssertRewriteWarning"]  # Hypothesis is already imported

# Words in the names of the golden scripts and models of a package, where they differ from the package's name.
TESTS = {
    "leasing": "claim pool quota",
    "queues": "message mailbox admission",
    "pools": "pool admission",
    "runs": "run scope",
}
OTHER: dict[type, type] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Add,
    ast.And: ast.Or,
    ast.Or: ast.And,
}


def changed(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the mutations of an AST node."""
    match node:
        case ast.Compare(ops=[op]) if type(op) in OTHER:
            yield ast.Compare(node.left, [OTHER[type(op)]()], node.comparators)
        case ast.BinOp(op=op) if type(op) in OTHER:
            yield ast.BinOp(node.left, OTHER[type(op)](), node.right)
        case ast.BoolOp(op=op):
            yield ast.BoolOp(OTHER[type(op)](), node.values)
        case ast.UnaryOp(op=ast.Not()):
            yield node.operand
        case ast.Constant(value=bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(value=int(value)):
            yield ast.Constant(value + 1)
        case ast.IfExp():
            yield ast.IfExp(node.test, node.orelse, node.body)
        case ast.Expr(value=ast.Call()):
            yield ast.Expr(ast.Constant(None))


def places(node: ast.AST, within: bool = False) -> Iterator[tuple[ast.AST, str, int | None]]:
    """Yield (parent, field, index) for each node in a function body, except asserts, raises and annotations."""
    for name, value in ast.iter_fields(node):
        if name in ("annotation", "returns", "decorator_list", "args", "type_params") and not isinstance(
            node, ast.Call
        ):
            continue
        for place, child in enumerate(value) if isinstance(value, list) else [(None, value)]:
            if isinstance(child, ast.AST) and not isinstance(child, ast.Assert | ast.Raise | ast.JoinedStr):
                inside = within or (isinstance(node, ast.FunctionDef | ast.Lambda) and name == "body")
                if inside:
                    yield node, name, place
                yield from places(child, inside)


def mutants(source: str) -> Iterator[tuple[str, CodeType]]:
    """Yield the description and the module code of each mutant."""
    tree = ast.parse(source)
    for parent, name, place in list(places(tree)):
        old = getattr(parent, name) if place is None else getattr(parent, name)[place]
        for new in changed(old):
            put(parent, name, place, ast.copy_location(copy.deepcopy(new), old))
            told = f"{old.lineno}: {ast.unparse(old)}  ->  {ast.unparse(new)}"
            yield told, compile(ast.fix_missing_locations(tree), "mutant", "exec", dont_inherit=True)
            put(parent, name, place, old)


def put(parent: ast.AST, name: str, place: int | None, value: ast.AST) -> None:
    if place is None:
        setattr(parent, name, value)
    else:
        getattr(parent, name)[place] = value


def pairs(old: CodeType, new: CodeType) -> Iterator[tuple[CodeType, CodeType]]:
    """Yield the original and mutated code of each function that differs."""
    inner = [[one for one in code.co_consts if isinstance(one, CodeType)] for code in (old, new)]
    if len(inner[0]) != len(inner[1]):  # the mutation removed a lambda or a comprehension
        return
    for before, after in zip(*inner, strict=True):
        if before != after:
            yield before, after
            yield from pairs(before, after)


def exchange(module: str, old: CodeType, new: CodeType) -> int:
    """Replace the code of the loaded functions with the mutant's. Return how many were changed."""
    other = dict(pairs(old, new))
    gc.unfreeze()  # tests/leaks.py freezes the imported modules, which hides them from `get_objects`
    living = [one for one in gc.get_objects() if isinstance(one, FunctionType) and one.__module__ == module]
    found = [one for one in living if one.__code__ in other]
    for function in found:
        function.__code__ = other[function.__code__]
    return len(found)


def in_a_fork(work: Callable[[], int]) -> int:
    """Run in a fork and return the exit status, which is negative on a timeout."""
    if (child := os.fork()) == 0:
        resource.setrlimit(resource.RLIMIT_CPU, (ENDS_SECONDS, ENDS_SECONDS))
        silent = os.open(os.devnull, os.O_WRONLY)
        os.dup2(silent, 1)
        os.dup2(silent, 2)
        os._exit(work())
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def selected(module: str) -> list[str]:
    package = Path(*module.split(".")).parent
    words = TESTS.get(package.name, package.name.rstrip("s") or module).split()
    models = [path for path in sorted(HERE.glob("models/test_*.py")) if any(word in path.stem for word in words)]
    files = [*sorted((HERE / package).glob("test_*.py")), *models]
    scripts = [
        path.stem for path in sorted((HERE / "scripts").glob("*.txt")) if any(word in path.stem for word in words)
    ]
    chosen = [f"{HERE / 'test_scripts.py'}::test_script[{name}]" for name in scripts]
    return [*chosen, *map(str, files)]


class Calls:
    """A pytest plugin that records each test's duration and the functions of a file that it calls, by first line."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)
        self.seen: dict[str, tuple[float, list[int]]] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Iterator[None]:
        lines: set[int] = set()

        def see(frame: FrameType, event: str, _: object) -> None:
            if event == "call" and frame.f_code.co_filename == self._path:
                lines.add(frame.f_code.co_firstlineno)

        begun = time.process_time()
        sys.setprofile(see)
        try:
            return (yield)
        finally:
            sys.setprofile(None)
            self.seen[item.nodeid] = time.process_time() - begun, sorted(lines)


def calls(path: Path, tests: list[str]) -> dict[str, tuple[float, list[int]]]:
    """Run the tests on the unmutated code in a fork, and record what each one calls."""
    with tempfile.TemporaryDirectory() as folder:
        told = Path(folder) / "calls"

        def run() -> int:
            plugin = Calls(path)
            status = int(pytest.main([*PYTEST, *tests], plugins=[plugin]))
            told.write_text(json.dumps(plugin.seen))
            return status

        assert in_a_fork(run) == 0, "the tests fail without a mutation"
        return dict(json.loads(told.read_text()))


def chosen(seen: dict[str, tuple[float, list[int]]], lines: set[int]) -> list[str]:
    """Return the fastest tests that call one of these functions."""
    tests: list[str] = []
    left = TESTED_SECONDS
    for test, (seconds, called) in sorted(seen.items(), key=lambda item: item[1][0]):
        if lines & set(called) and (left > 0 or not tests):
            tests.append(test)
            left -= seconds
    return tests


def notices(name: str, sample: int, seed: int) -> None:
    """Test the mutants of one module, and print the survivors."""
    path, tests = SOURCE / f"{name.replace('.', '/')}.py", selected(name)
    settings.register_profile("mutation", max_examples=EXAMPLES, deadline=None, database=None)
    pytest.main([*PYTEST, "--collect-only", "-qq", *tests])  # so that forks need not import them
    source = path.read_text()
    old, seen = compile(source, "mutant", "exec", dont_inherit=True), calls(path, tests)
    found = list(mutants(source))
    if sample:
        found = random.Random(seed).sample(found, min(sample, len(found)))
    module, survivors = f"runstate_statemachine.{name}", 0
    for told, new in found:
        against = chosen(seen, {before.co_firstlineno for before, _ in pairs(old, new)})
        # This happens outside the fork, where a failed assertion would count as a killed mutant.
        assert exchange(module, old, new), f"no loaded function has the code of {told}"
        survives = not against or in_a_fork(partial(pytest.main, [*PYTEST, *against])) == 0
        assert exchange(module, new, old)
        if survives:
            survivors += 1
            print(f"  survives {len(against)} tests  {path.name}:{told:.200}", flush=True)
    print(f"{name}: {len(found) - survivors} of {len(found)} noticed", flush=True)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.statemachine.mutation", description=__doc__)
    known = sorted(".".join(path.relative_to(SOURCE).with_suffix("").parts) for path in SOURCE.rglob("[a-z]*.py"))
    parser.add_argument(
        "modules", nargs="+", choices=known, metavar="MODULE", help="for example primitives.claims.state"
    )
    parser.add_argument("--sample", type=int, default=0, help="so many of each module, by the seed; default: all")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args(arguments)
    for name in options.modules:
        notices(name, options.sample, options.seed)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
