"""Pytest plugin that reports where the CPU time went. It never fails a run, because timing depends on the machine.

CPU time limits the suite, because the workers overlap their waits. A file's cost includes its fixtures and the
processes that it starts, except those that it orphans. Each worker's start and collection are reported apart.
"""

import os
import time
from collections import Counter
from collections.abc import Callable

import pytest

from ops.bench.framework.cpu import cpu_seconds

FILES_SHOWN = 5
FILES_SHOWN_WITH_COSTS = 25
COLLECTION = "(collection)"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help="print the CPU time of each directory, and of more files")
    parser.addoption("--since", type=int, metavar="UNIX_TIME", help="print the costliest files and the time since then")
    parser.addoption("--budget", type=int, metavar="SECONDS", help="with --since: warn if that time is longer")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.costs or config.option.since:
        config.pluginmanager.register(Costs())


class Costs:
    """The CPU time of each file. It is not read for each test, because listing processes costs more than most tests."""

    def __init__(self) -> None:
        self._seconds: Counter[str] = Counter()
        self._charged = 0.0

    def pytest_collection_finish(self) -> None:
        self._charge(COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None):
        if nextitem is not None and nextitem.path == item.path:
            return (yield)
        file = item.nodeid.partition("::")[0]
        self._charge(file)  # also before the fixtures end: Chromium exits without waiting for its processes
        try:
            return (yield)
        finally:
            self._charge(file)

    @pytest.hookimpl(optionalhook=True)  # xdist calls it in the controller
    def pytest_testnodedown(self, node) -> None:
        self._seconds.update(getattr(node, "workeroutput", {}).get("cpu_seconds", {}))

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # before xdist sends a worker's output, and after pytest's summary
    def pytest_sessionfinish(self, session: pytest.Session):
        config, option = session.config, session.config.option
        if hasattr(config, "workeroutput"):
            config.workeroutput["cpu_seconds"] = dict(self._seconds)
            return (yield)
        result = yield
        terminal = config.pluginmanager.get_plugin("terminalreporter")
        if option.costs:
            self._print(terminal, "directories", lambda file: "/".join(file.split("/")[:-1][:2]) or file, None)
        self._print(terminal, "files", str, FILES_SHOWN_WITH_COSTS if option.costs else FILES_SHOWN)
        terminal.write_line(f"CPU time of the tests: {_minutes(round(self._seconds.total()))}")
        if option.since:
            _print_duration(terminal, int(time.time()) - option.since, option.budget)
        return result

    def _charge(self, name: str) -> None:
        now = cpu_seconds([os.getpid()])
        self._seconds[name] += max(now - self._charged, 0)
        self._charged = now

    def _print(self, terminal: pytest.TerminalReporter, title: str, group: Callable[[str], str], shown: int | None):
        totals: Counter[str] = Counter()
        for file, seconds in self._seconds.items():
            totals[group(file)] += seconds
        terminal.write_line(f"Costliest {title}, in seconds of CPU time, with fixtures and child processes:")
        for name, total in totals.most_common(shown):
            terminal.write_line(f"{total:6.0f}  {name}")


def _print_duration(terminal: pytest.TerminalReporter, seconds: int, budget: int | None) -> None:
    terminal.write_line(f"Duration without installation: {_minutes(seconds)}", bold=True)
    if budget is not None and seconds > budget:
        advice = 'see "Keep the tests fast" in CONTRIBUTING.md'
        terminal.write_line(f"WARNING: over the budget of {_minutes(budget)}; {advice}", yellow=True, bold=True)


def _minutes(seconds: int) -> str:
    return f"{seconds // 60}:{seconds % 60:02}"
