"""Pytest plugin that finds races: `--pauses SECONDS` pauses the test's process, or one of its children, at random.

Each pause lasts five seconds, and the report of a failed test lists its pauses. Use the option with `-n`, because a
shell takes a stopped pytest for a suspended job. `chaos.harness.pauser` describes how to pause any other command, and
how a child such as Node exempts itself.

Tests with a cluster fixture are not paused, because real nodes rightly hold an election then. Neither are the tests
marked `real_time`.
"""

import json
import os
import subprocess
import sys
import tempfile

import pytest

from chaos.harness.builds import ROOT
from chaos.harness.cluster import Cluster
from chaos.harness.pauser import EXEMPTIONS_VARIABLE


def pytest_addoption(parser):
    parser.addoption(
        "--pauses", type=float, metavar="SECONDS", help="pause a random process for 5 s, after this time on average"
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "real_time(reason): tests a limit in real time, so `--pauses` exempts it")
    config.addinivalue_line("markers", "default_timers: opts out of the `long_timers` fixture")
    if config.option.pauses is None:
        return
    if not config.option.pauses > 0:
        raise pytest.UsageError("--pauses is the mean time before a pause, so it must be positive; try --pauses 0.5")
    config.pluginmanager.register(Pauses(config.option.pauses))


class Pauses:
    """The pauser of one pytest process."""

    def __init__(self, mean_seconds):
        self._count = 0
        self._exemptions = tempfile.TemporaryDirectory()
        os.environ[EXEMPTIONS_VARIABLE] = self._exemptions.name
        command = [sys.executable, "-m", "chaos.harness.pauser", str(mean_seconds)]
        self._pauser = subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item):
        if item.get_closest_marker("real_time") or any(isinstance(each, Cluster) for each in item.funcargs.values()):
            return (yield)
        self._pauser.stdin.write(b"\n")
        try:
            return (yield)
        finally:
            self._pauser.stdin.write(b"\n")
            pauses = json.loads(self._pauser.stdout.readline())
            item.add_report_section("call", "pauses", "\n".join(pauses))
            item.user_properties.append(("pauses", len(pauses)))

    def pytest_runtest_logreport(self, report):
        if report.when == "call":
            self._count += dict(report.user_properties).get("pauses", 0)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"Pauses: {self._count}")

    def pytest_unconfigure(self):
        with self._exemptions, self._pauser:
            self._pauser.kill()  # a forked child may still hold its input open
