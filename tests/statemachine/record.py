"""Store a released level's logs, with the digests that its baseline computes for them.

Run it when a level becomes a baseline. After a change to a generated log, name its source. The digests always come from
the baseline's commit, so recording again cannot hide a change to this build.
"""

from __future__ import annotations

import argparse
import re
import tempfile
from pathlib import Path

from msgspec import msgpack

from tests.earlier_build import RELEASED_LEVELS, baseline_tree
from tests.statemachine.compatibility.builds import random_logs_of, replay_in, run
from tests.statemachine.compatibility.logs import Log
from tests.statemachine.compatibility.released_logs import GENERATED, path_of, save, sources_of
from tests.statemachine.compatibility.variations import variations_of

RECORD_LOGS = str(Path(__file__).with_name("compatibility") / "record_logs.py")
# These reach what scripts do not: the limits of one step, large batches and multi-step purges, at every released level.
UNIT_TESTS = ("idempotency", "leasing", "membership", "primitives", "runs", "tenancy", "models/holds")
# By level: only these have requests for quotas, slots and holds that name their task (8), and a task's charges (9).
FURTHER_TESTS = {8: "diagnostics/test_progress.py", 9: "diagnostics/test_family_cost.py"}
# No script has these features, so the logs of their unit tests are varied instead, from the level that added them on.
VARIED_TESTS = {
    7: re.compile(r"/test_(closed_topics|erasure|followed_tasks|questions|sending|streams)\.py::"),
    8: re.compile(r"/(groups/test_retrying|queues/test_builds|streams/test_details|tasks/test_hooks)\.py::"),
    9: re.compile(r"/test_(ended_keys|failed_undos|family_cost|forks|labels|received_failures|undone_results)\.py::"),
}
VARIED_BYTES_MAX = 100_000
# Its log starts above the baseline's level, so the baseline must stop and a later build must not.
LATER_LEVEL = "test_a_build_stops_at_the_genesis_entry_of_a_later_level"


def scripts_of(tree: Path, level: int) -> dict[str, list[bytes]]:
    logs = _logs_of_tests(tree, "tests/statemachine/test_scripts.py")
    assert len(logs) == len(list(tree.glob("tests/statemachine/scripts/*.txt")))
    return logs | dict(varied for name, log in logs.items() for varied in variations_of(name, log))


def unit_tests_of(tree: Path, level: int) -> dict[str, list[bytes]]:
    further = [name for since, name in FURTHER_TESTS.items() if since <= level]
    folders = [f"tests/statemachine/{name}" for name in (*UNIT_TESTS, *further)]
    logs = _logs_of_tests(tree, "--tier=fast", "-k", f"not {LATER_LEVEL}", *folders)
    assert len(logs) > 900
    small = {name: log for name, log in logs.items() if sum(map(len, log)) <= VARIED_BYTES_MAX}
    chosen = {}
    for since, pattern in VARIED_TESTS.items():
        if since <= level:
            found = {name: log for name, log in small.items() if pattern.search(name)}
            assert len(found) > 50, f"the tests of level {since} have moved"
            chosen |= found
    return logs | dict(varied for name, log in chosen.items() for varied in variations_of(name, log))


RECORDED = {"scripts": scripts_of, "random": random_logs_of, "unit_tests": unit_tests_of}


def record(level: int, source: str) -> None:
    tree, generate = baseline_tree(level), GENERATED.get(source)
    logs = {name: log.entries for name, log in generate(level).items()} if generate else RECORDED[source](tree, level)
    digests = replay_in(tree, logs)
    save(level, source, {name: Log([] if generate else entries, digests[name]) for name, entries in logs.items()})
    print(f"level {level}, {source}: {len(logs)} logs in {path_of(level, source).stat().st_size:,} bytes", flush=True)


def _logs_of_tests(tree: Path, *arguments: str) -> dict[str, list[bytes]]:
    """Run pytest with these arguments in a build, and return the logs of its tests by name."""
    with tempfile.TemporaryDirectory() as folder:
        run(tree, RECORD_LOGS, f"{folder}/logs", f"--basetemp={folder}/temporary", *arguments)
        recorded = msgpack.decode(Path(folder, "logs").read_bytes())
    return {f"{test} #{number}": log for test, logs in recorded.items() for number, log in enumerate(logs, start=1)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.statemachine.record", description=__doc__)
    parser.add_argument("level", type=int, choices=RELEASED_LEVELS, help="a level in tests/compatible-since")
    parser.add_argument("sources", nargs="*", metavar="SOURCE", help="default: those that have no file yet")
    options = parser.parse_args()
    known = sources_of(options.level)
    if unknown := set(options.sources) - set(known):
        parser.error(f"level {options.level} has no source {min(unknown)!r}; choose from {', '.join(known)}")
    for source in options.sources or [one for one in known if not path_of(options.level, one).exists()]:
        record(options.level, source)


if __name__ == "__main__":
    main()
