"""Pytest plugin for `--strict-skips`, which fails a run that skips a test for a reason that is not listed here.

Many tests skip if the machine lacks a program. Without this option, a failed installation would drop them unnoticed.
"""

import os
from fnmatch import fnmatchcase

import pytest

# Each entry is the beginning of a test's ID, and a pattern for the reason.
EXPECTED = [
    # These frameworks are not pinned.
    ("tests/frameworks/", "only `make test-frameworks` installs this framework"),
    # CI does not install the systems that the benchmarks compare with.
    ("tests/ops/bench/test_durable.py::test_steps_are_timed_on_both_systems", "could not import 'dbos'*"),
    ("tests/ops/bench/test_streams.py::test_answers_reach_their_readers_on_both_systems", "could not import 'dbos'*"),
    ("tests/ops/bench/test_turns.py::test_the_agent_runs_on_every_installed_system", "could not import 'dbos'*"),
    ("tests/ops/bench/test_jobs.py::test_a_quick_run_compares_every_system", "* is not installed.*"),
    ("tests/ops/bench/test_jobs.py::test_a_worker_that_exits", "* is not installed.*"),
    ("tests/ops/bench/test_parts.py::test_a_quick_run_measures_every_system", "* is not installed.*"),
    ("tests/ops/bench/test_parts.py::test_a_failed_grpc_call", "`etcd` is not installed.*"),
]
EXPECTED_AS_ROOT = [
    ("tests/cluster/config/test_validation.py", "root can read everything"),
    ("tests/cluster/storage/test_data_directory.py", "root may write everywhere"),
]
EXPECTED_WITHOUT_ROOT = [
    ("tests/", "only root can mount the small file systems that fill up"),
    ("tests/ops/test_dockerfile.py", "*, which needs root"),
]


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail on a skip that tests/skips.py does not list")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # prints after pytest's summary
def pytest_sessionfinish(session):
    result = yield
    if not session.config.option.strict_skips or hasattr(session.config, "workerinput"):
        return result
    terminal = session.config.pluginmanager.get_plugin("terminalreporter")
    skips = {(each.nodeid, each.longrepr[2].removeprefix("Skipped: ")) for each in terminal.stats.get("skipped", [])}
    unlisted = sorted(skip for skip in skips if not _is_expected(*skip))
    if unlisted:
        terminal.write_line(
            "These tests were skipped. Install what they need, or list them in tests/skips.py:", red=True
        )
        for test, reason in unlisted:
            terminal.write_line(f"  {test}: {reason}")
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
    return result


def _is_expected(test, reason):
    expected = EXPECTED + (EXPECTED_AS_ROOT if os.geteuid() == 0 else EXPECTED_WITHOUT_ROOT)
    return any(test.startswith(prefix) and fnmatchcase(reason, pattern) for prefix, pattern in expected)
