"""Every PySyncObj fault, failpoint and row of PROOFS.md has a test, and every listed invariant has a check."""

import ast
import functools
import importlib
import pkgutil
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import runstate_cluster
from runstate_cluster.replica.inbox import RECEIVED
from runstate_cluster.runtime.failpoints import POINTS
from tests.cluster_simulation.faults.schedule import FaultSchedule
from tests.cluster_simulation.harness.cluster import SimulatedCluster, simulate
from tests.source_files import parse

TESTS = Path(__file__).resolve().parent
ROOT = TESTS.parent
STOPS_THE_NODE = {"self._report_and_exit", "self._send_and_exit", "self._condemn_and_exit"}
MODULES = [
    importlib.import_module(found.name)
    for found in pkgutil.walk_packages(runstate_cluster.__path__, "runstate_cluster.")
]


@dataclass
class Said:
    """What a file of tests has: functions by name, with their docstrings; texts; imports; arguments of calls."""

    functions: dict[str, str] = field(default_factory=dict)
    texts: set[str] = field(default_factory=set)
    imports: set[tuple[str | None, str]] = field(default_factory=set)
    arguments: set[str] = field(default_factory=set)


def said(path: Path) -> Said:
    found = Said()
    for node in ast.walk(ast.parse(path.read_text())):
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                found.functions[node.name] = ast.get_docstring(node) or ""
            case ast.Constant(value=str(text)):
                found.texts.add(text)
            case ast.ImportFrom():
                found.imports |= {(node.module, alias.name) for alias in node.names}
            case ast.Call():
                found.arguments |= {one.id for one in node.args if isinstance(one, ast.Name)}
    return found


@functools.cache
def files() -> dict[Path, Said]:
    return {path: said(path) for path in sorted(TESTS.rglob("test_*.py")) if path != Path(__file__)}


@pytest.mark.slow
def test_every_pysyncobj_fault_has_a_named_test() -> None:
    """In the name (test_f1_…) or at the beginning of the docstring (F1: …)."""
    tested = {
        int(match[1])
        for file in files().values()
        for name, about in file.functions.items()
        if name.startswith("test_")
        for match in (re.match(r"test_f(\d+)_", name), re.match(r"F(\d+): ", about))
        if match
    }
    assert set(range(1, 15)) - tested == set()


@pytest.mark.slow
def test_every_failpoint_is_used_by_a_test() -> None:
    assert [point for point in sorted(POINTS) if not _is_used(point)] == []


def _is_used(point: str) -> bool:
    """By its name, or by the constant that the declaring module gives it; a frame's by its kind, or all of them."""
    names = {(module.__name__, name) for module in MODULES for name, value in vars(module).items() if value == point}
    kinds = {kind for kind, received in RECEIVED.items() if received == point}
    return any(_uses(file, point, names, kinds) for file in files().values())


def _uses(file: Said, point: str, names: set[tuple[str, str]], kinds: set[str]) -> bool:
    if file.imports & names or any(point in text for text in file.texts):
        return True
    received = bool(kinds) and ("runstate_cluster.replica.inbox", "RECEIVED") in file.imports
    return received and (bool(kinds & file.texts) or "RECEIVED" in file.arguments)


def rows(document: str, heading: str) -> Iterator[list[tuple[str, str]]]:
    """The places in the last column of a section's table, by row: (file, function), or (file, "") for all of a file.

    A function without a file is of the one named before it.
    """
    section = (ROOT / document).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for row in [line for line in section.splitlines() if line.startswith("|")][2:]:
        found, file = [], ""
        for place in re.findall(r"`([^`]+)`", row.removesuffix("|").rpartition("|")[2]):
            named, _, function = place.rpartition(": ")
            file = named or (place if "/" in place else file)
            found.append((file, "" if file == place else function))
        yield found


def test_every_listed_invariant_has_a_check_in_the_named_function() -> None:
    places = [place for row in rows("cluster/INVARIANTS.md", "What is asserted while running") for place in row]
    assert len(places) > 30
    assert [(file, function) for file, function in places if not _has_check(parse(Path(file)), function)] == []


def _has_check(module: ast.Module, function: str) -> bool:
    """Whether a function of that name asserts, raises or stops the node."""
    definitions = [node for node in ast.walk(module) if getattr(node, "name", "") == function]
    return any(
        isinstance(node, ast.Assert)
        or (isinstance(node, ast.Raise) and node.exc is not None)
        or (isinstance(node, ast.Call) and ast.unparse(node.func) in STOPS_THE_NODE)
        for definition in definitions
        for node in ast.walk(definition)
    )


@pytest.mark.parametrize("body", ["log.append(entry)", "self._outbox.send_now(frame)", "leases.end(lease)", "raise"])
def test_ordinary_code_does_not_count_as_a_check(body: str) -> None:
    assert not _has_check(ast.parse(f"def store(): {body}"), "store")


@pytest.mark.slow
@pytest.mark.parametrize(("heading", "least"), [("Behaviours", 21), ("Faults", 15)])
def test_every_behaviour_and_every_fault_has_a_proof_that_exists(heading: str, least: int) -> None:
    found = list(rows("tests/PROOFS.md", heading))
    assert len(found) >= least
    assert all(found), "a row without a proof"
    for file, function in [place for row in found for place in row]:
        if file == "simulate":
            assert function in simulated_faults()
        elif function:
            assert function in files()[TESTS / file].functions, f"{file}: {function}"
        else:
            assert (TESTS / file).is_file(), file


@functools.cache
def simulated_faults() -> frozenset[str]:
    async def names(cluster: SimulatedCluster) -> frozenset[str]:
        return frozenset(name for part in FaultSchedule(cluster).parts for name in part.kinds())

    return simulate(names, start=False)
