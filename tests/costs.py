"""Pytest plugin that reports where the time went. It never fails a run, because timing depends on the machine."""

import time
from collections import Counter
from collections.abc import Callable

import pytest

FILES_SHOWN = 5
FILES_SHOWN_WITH_COSTS = 25


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", action="store_true", help="print the duration of each directory, and of more files")
    parser.addoption("--since", type=int, metavar="UNIX_TIME", help="print the costliest files and the time since then")
    parser.addoption("--budget", type=int, metavar="SECONDS", help="with --since: warn if that time is longer")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # after pytest's own summary
def pytest_sessionfinish(session: pytest.Session):
    result = yield
    option, terminal = session.config.option, session.config.pluginmanager.get_plugin("terminalreporter")
    if terminal is None or hasattr(session.config, "workerinput"):
        return result
    if option.costs:
        _print_costs(terminal, "directories", lambda file: "/".join(file.split("/")[:-1][:2]), None)
    if option.costs or option.since:
        _print_costs(terminal, "files", str, FILES_SHOWN_WITH_COSTS if option.costs else FILES_SHOWN)
    if option.since:
        _print_duration(terminal, int(time.time()) - option.since, option.budget)
    return result


def _print_costs(terminal: pytest.TerminalReporter, title: str, group: Callable[[str], str], shown: int | None) -> None:
    seconds: Counter[str] = Counter()
    for reports in terminal.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[group(report.nodeid.partition("::")[0])] += report.duration
    terminal.write_line(f"Costliest {title}, in seconds, with their fixtures:")
    for name, total in seconds.most_common(shown):
        terminal.write_line(f"{total:6.0f}  {name}")


def _print_duration(terminal: pytest.TerminalReporter, seconds: int, budget: int | None) -> None:
    terminal.write_line(f"Duration without installation: {_minutes(seconds)}", bold=True)
    if budget is not None and seconds > budget:
        advice = 'see "Keep the tests fast" in CONTRIBUTING.md'
        terminal.write_line(f"WARNING: over the budget of {_minutes(budget)}; {advice}", yellow=True, bold=True)


def _minutes(seconds: int) -> str:
    return f"{seconds // 60}:{seconds % 60:02}"
