"""`runstate failed`: list the failed jobs that have not been retried."""

import argparse

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import add_list_options, first_line, show
from runstate_api.cli.common.task_lookup import add_failure_options, failure_filter, list_failures
from runstate_api.cli.core.durations import age
from runstate_api.cli.core.types import Commands

HEADINGS = ("ID", "QUEUE", "RUN", "LABEL", "ATTEMPTS", "FAILED", "RETRYABLE", "ERROR")


def register(commands: Commands) -> None:
    failed = commands.add_parser(
        "failed",
        help="list failed jobs that have not been retried",
        description="List the failed jobs that have not been retried. RUN is the run in which a retry would run. Use "
        "`runstate explain JOB` for a job's input, traceback and attempts, and `runstate retry` to run it again.",
    )
    add_failure_options(failed, "show")
    add_list_options(failed, _run, "jobs")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    rows = list_failures(space, arguments.limit + 1, failure_filter(arguments, space))
    cells = (
        (
            task["id"],
            task["queue"],
            task.get("runKey") or task["runName"] or task["runId"],
            task["label"],
            task["attempt"],
            f"{age(task['endedAt'], space.now)} ago",
            "yes" if task["retryable"] else "no",
            first_line(task["error"]),
        )
        for task in rows
    )
    cut = ("QUEUE", "RUN", "LABEL", "ERROR")
    return show(arguments, rows, HEADINGS, cells, cut=cut, empty="no failed jobs found")
