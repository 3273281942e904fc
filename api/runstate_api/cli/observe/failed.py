"""`runstate failed`: list the failed tasks that have not been retried."""

import argparse
from typing import TYPE_CHECKING

from runstate_api.cli.client.http import ApiResponseError
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.durations import age
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.observe.listing import (
    SHOWN_NAMES_MAX,
    Row,
    add_list_options,
    add_run_option,
    find_queue,
    first_line,
    run_tag,
    show,
)
from runstate_api.cli.observe.run_lookup import find_run

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

HEADINGS = ("ID", "QUEUE", "RUN", "LABEL", "ATTEMPTS", "FAILED", "RETRYABLE", "ERROR")


class NoSuchFailureError(CommandError):
    """No failed task has the given label or key."""


def register(commands: "Commands") -> None:
    failed = commands.add_parser(
        "failed",
        help="list failed tasks that have not been retried",
        description="List the failed tasks that have not been retried. RUN is the run in which a retry would run. Use "
        "`runstate explain TASK` for a task's input, traceback and attempts, and `runstate retry` to run it again.",
    )
    add_failure_options(failed, "show")
    add_list_options(failed, _run, "tasks")


def add_failure_options(parser: argparse.ArgumentParser, verb: str) -> None:
    """Add the flags that `failure_filter` reads."""
    parser.add_argument("--queue", metavar="QUEUE", help=f"{verb} only tasks in this queue (name or ID)")
    add_run_option(parser, f"{verb} only tasks in this run and its descendants")
    parser.add_argument(
        "--tag",
        type=run_tag,
        action="append",  # to reject a second one, which would otherwise replace the first
        metavar="NAME=VALUE",
        help=f"{verb} only tasks whose run has or inherits this tag (requires feature level 4)",
    )


def failure_filter(arguments: argparse.Namespace, space: SpaceReader) -> Row:
    """Convert `--queue`, `--run` and `--tag` to API parameters."""
    filters = {}
    if arguments.tag:
        if len(arguments.tag) > 1:
            raise CommandError("failed tasks can be selected by only one tag; pass --tag once", EXIT_USAGE)
        space.require_feature_level(4, "selecting failed tasks with --tag")
        filters["tag"] = "=".join(arguments.tag[0])
    if arguments.queue is not None:
        filters["mailboxId"] = find_queue(space.get("/mailboxes")["mailboxes"], arguments.queue)
    if (run_id := find_run(space, arguments.of_run)) is not None:
        filters["scopeId"] = run_id
    return filters


def find_failed_task(space: SpaceReader, text: str, filters: Row) -> str:
    """Resolve the label or key of a failed task to its ID, preferring retryable tasks. An ID is returned unchanged.

    Raises CommandError if no task matches, or several do.
    """
    if text.startswith("tsk_"):
        return text
    found = [task for task in _failures(space, None, filters) if text in (task["taskKey"], task["label"])]
    found = [task for task in found if task["retryable"]] or found
    if not found:
        raise NoSuchFailureError(
            f"no failed task has the ID, label or key {text!r}; list them with `runstate failed`. For a cancelled "
            "task, pass its ID, from `runstate tasks --state cancelled`"
        )
    if len(found) > 1:
        ids = ", ".join(task["id"] for task in found[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} failed tasks are named {text!r}; pass one of their IDs: {ids}")
    return str(found[0]["id"])


def _failures(space: SpaceReader, limit: int | None, filters: Row) -> list[Row]:
    try:
        return list(space.rows("/failed-tasks", "tasks", limit, **filters))
    except ApiResponseError as error:
        if error.code == "NOT_FOUND" and space.feature_level < 2 and "scopeId" not in filters:  # an earlier build
            raise NoSuchFailureError(
                "this node cannot list failed tasks; upgrade it, or use `runstate tasks --state failed`"
            ) from None
        raise


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    rows = _failures(space, arguments.limit + 1, failure_filter(arguments, space))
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
    return show(arguments, rows, HEADINGS, cells, cut=cut, empty="no failed tasks found")
