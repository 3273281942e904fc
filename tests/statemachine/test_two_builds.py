"""This build and each baseline reach the same state from the same log, whichever of them generated it.

Otherwise nodes would diverge and stop during a rolling upgrade. A failure reports the first entry on which they differ.
"""

from __future__ import annotations

import ast
import subprocess
import sys
from base64 import b64decode, b64encode
from pathlib import Path

import pytest
from msgspec import msgpack

from chaos.harness.builds import ROOT, tree_environ
from runstate_statemachine.schema.log_entry import decode_entry, decode_operation
from tests.earlier_build import RELEASED_LEVELS, baseline_id, baseline_tree
from tests.statemachine.compatibility.large_logs import large_logs
from tests.statemachine.compatibility.variations import variations_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

WHAT_TO_DO = "Put the change behind a feature level (statemachine/DESIGN.md, Changing what apply does)"
SEEDS_PER_BASELINE = 3
REPLAY = str(Path(__file__).with_name("replay.py"))
RECORD = str(Path(__file__).with_name("compatibility") / "record_logs.py")
SERVICE_LOGS = str(Path(__file__).with_name("compatibility") / "service_logs.py")
# These reach what scripts do not: the limits of one step, large batches and multi-step purges, at every released level.
UNIT_TESTS = ("idempotency", "leasing", "membership", "primitives", "runs", "tenancy", "models/holds")
# Its log starts above the baseline's level, so the baseline must stop and this build must not.
LATER_LEVEL = "test_a_build_stops_at_the_genesis_entry_of_a_later_level"
# Constants that no operation or due item uses, as `path: NAME` below the package. These may change without a gate.
NOT_APPLIED = ("diagnostics/", "schema/log_entry.py: FEATURE_LEVEL")

each_baseline = pytest.mark.parametrize("level", RELEASED_LEVELS, ids=baseline_id)
# The first baseline has another source layout, and lacks bulk operations and purges.
each_baseline_from_level_2 = pytest.mark.parametrize("level", RELEASED_LEVELS[1:], ids=baseline_id)


@each_baseline
@pytest.mark.parametrize("proposed_by", ["the baseline", "this build"])
def test_random_logs_replay_to_the_same_state(level, proposed_by):
    earlier = other_build(level)
    seeds = [str(level + 2 * number) for number in range(SEEDS_PER_BASELINE)]
    tree = earlier if proposed_by == "the baseline" else ROOT
    logs = run(tree, "-m", "tests.statemachine.random_logs", str(level), *seeds).split(b"\n\n")
    compare(earlier, {f"seed {seed}": [*map(b64decode, log.split())] for seed, log in zip(seeds, logs, strict=True)})


@each_baseline
def test_golden_scripts_of_the_baseline_and_their_variations_replay_to_the_same_state(level, tmp_path):
    earlier = other_build(level)
    logs = record(earlier, tmp_path, "tests/statemachine/test_scripts.py")
    assert len(logs) == len(list(earlier.glob("tests/statemachine/scripts/*.txt")))
    compare(earlier, logs | dict(varied for name, log in logs.items() for varied in variations_of(name, log)))


@each_baseline_from_level_2
def test_unit_tests_of_the_baseline_replay_to_the_same_state(level, tmp_path):
    earlier = other_build(level)
    logs = record(
        earlier,
        tmp_path,
        "--tier=fast",
        "-k",
        f"not {LATER_LEVEL}",
        *(f"tests/statemachine/{name}" for name in UNIT_TESTS),
    )
    assert len(logs) > 900
    compare(earlier, logs)


@each_baseline_from_level_2
def test_logs_with_large_values_replay_to_the_same_state(level):
    compare(other_build(level), large_logs(level))


def test_logs_of_a_service_at_the_limits_of_level_3_replay_to_the_same_state():
    earlier = baseline_tree(3)
    compare(earlier, msgpack.decode(run(earlier, SERVICE_LOGS)))


@each_baseline_from_level_2
def test_numeric_constants_keep_their_released_values(level):
    """Some limits are too large for a log to reach. Gate a new value by giving it a new name."""
    released, current = constants_of(baseline_tree(level)), constants_of(ROOT)
    assert released["core/steps.py: CHANGES_MAX"] == "1000"
    changed = [name for name, value in released.items() if current.get(name, value) != value]
    assert [name for name in changed if not name.startswith(NOT_APPLIED)] == [], WHAT_TO_DO


def test_each_side_of_the_comparison_runs_its_own_build():
    for tree in (ROOT, *map(baseline_tree, RELEASED_LEVELS)):
        source = Path(run(tree, REPLAY, "--source").decode().strip())
        assert source.is_relative_to(tree / "statemachine")


def other_build(level: int) -> Path:
    """Return a baseline's tree. Skips the test if its state machine has the same source, as after a release."""
    earlier = baseline_tree(level)
    theirs, ours = (
        {path.relative_to(tree): path.read_bytes() for path in tree.glob("statemachine/**/*.py")}
        for tree in (earlier, ROOT)
    )
    if theirs == ours:
        pytest.skip("the state machine has not changed since this baseline")
    return earlier


def constants_of(tree: Path) -> dict[str, str]:
    """Return the source of the state machine's module constants that are numbers or arithmetic on numbers."""
    package, found = tree / "statemachine/runstate_statemachine", {}
    for path in package.rglob("*.py"):
        for statement in ast.parse(path.read_bytes()).body:
            match statement:
                case ast.Assign(targets=[ast.Name(id=name)], value=value) if ast.unparse(value)[0].isdigit():
                    found[f"{path.relative_to(package)}: {name}"] = ast.unparse(value)
    return found


def run(tree: Path, *arguments: str, data: bytes = b"") -> bytes:
    """Run Python with the packages of the build in this folder, and return its output."""
    ran = subprocess.run(
        [sys.executable, "-P", *arguments],
        input=data,
        env=tree_environ(tree),
        cwd=tree,
        capture_output=True,
        timeout=600,  # beside the other slow tests, a process can get less than a sixth of a core
        check=False,
    )
    assert ran.returncode == 0, (ran.stdout[-2_000:] + ran.stderr).decode()
    return ran.stdout


def record(tree: Path, folder: Path, *arguments: str) -> dict[str, list[bytes]]:
    """Run pytest with these arguments in a build, and return the logs of its tests by name."""
    run(tree, RECORD, str(folder / "logs"), f"--basetemp={folder / 'temporary'}", *arguments)
    recorded = msgpack.decode((folder / "logs").read_bytes())
    return {f"{test} #{number}": log for test, logs in recorded.items() for number, log in enumerate(logs, start=1)}


def compare(earlier: Path, logs: dict[str, list[bytes]]) -> None:
    data = b"\n\n".join(b"\n".join(map(b64encode, log)) for log in logs.values())
    there, here = (run(tree, REPLAY, data=data).splitlines() for tree in (earlier, ROOT))
    differing = [
        f"{name}: {first_difference(log, theirs.split(), ours.split())}"
        for (name, log), theirs, ours in zip(logs.items(), there, here, strict=True)
        if theirs != ours
    ]
    if differing:
        pytest.fail("\n".join([f"{len(differing)} of {len(logs)} logs differ. {WHAT_TO_DO}", *differing[:5]]))


def first_difference(log: list[bytes], theirs: list[bytes], ours: list[bytes]) -> str:
    """Describe the first entry after which the builds' digests differ."""
    index = next(index for index, (one, other) in enumerate(zip(theirs, ours, strict=False)) if one != other)
    operations = [decode_operation(data) for data in decode_entry(log[index]).operations]
    said = ", ".join(f"{one.name} {one.arguments.decode(errors='replace')[:200]}" for one in operations[:6])
    return f"the builds differ after entry {index + 1}, of {said or 'due items only'}"
