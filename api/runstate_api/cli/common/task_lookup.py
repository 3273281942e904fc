"""Find the jobs that a command's arguments select, and name them in its output."""

import argparse

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row, add_run_option, find_queue, run_tag
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

UNFINISHED = ("RUNNING", "PENDING")
SEARCH_LENGTH_MAX = 100
TASK_HELP = "ID, label or key of a job, from `runstate jobs`; a retried job stands for its latest generation"


class NoSuchTaskError(CommandError):
    """No task has the given label or key."""


class NoSuchFailureError(CommandError):
    """No failed task has the given label or key."""


def find_task(space: SpaceReader, text: str, *, include_ended: bool = False) -> Row:
    """Return the latest generation of the task with this ID, or the only task with this label or key.

    A label or key selects among the unfinished tasks, unless `include_ended` is true.
    """
    if text.startswith("tsk_"):
        task = space.get(f"/tasks/{segment(text)}")
        while "retriedAs" in task:
            task = space.get(f"/tasks/{task['retriedAs']}")
        return task
    search = text[:SEARCH_LENGTH_MAX] or None
    listed = space.rows("/tasks", "tasks", search=search, includeEnded="true" if include_ended else None)
    found = {
        task["id"]: task for task in listed if text in (task["taskKey"], task["label"]) and "retriedAs" not in task
    }
    noun = "job" if include_ended else "unfinished job"
    if not found:
        raise NoSuchTaskError(
            f"no {noun} has the ID, label or key {text!r}; pass an ID from `runstate jobs --state all`"
        )
    if len(found) > 1:
        ids = ", ".join(list(found)[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} {noun}s are named {text!r}; pass one of their IDs: {ids}")
    return next(iter(found.values()))


def describe_task(task: Row) -> str:
    """Name a task by its label, ID and generation."""
    generation = f", generation {task['generation']}" if task["generation"] > 1 else ""
    return f"job {task['label']!r} ({task['id']}{generation})"


def add_failure_options(parser: argparse.ArgumentParser, verb: str) -> None:
    """Add the flags that `failure_filter` reads."""
    parser.add_argument("--queue", metavar="QUEUE", help=f"{verb} only jobs in this queue (name or ID)")
    add_run_option(parser, f"{verb} only jobs in this run and its descendants")
    parser.add_argument(
        "--tag",
        type=run_tag,
        action="append",  # to reject a second one, which would otherwise replace the first
        metavar="NAME=VALUE",
        help=f"{verb} only jobs whose run has or inherits this tag",
    )


def failure_filter(arguments: argparse.Namespace, space: SpaceReader) -> Row:
    """Convert `--queue`, `--run` and `--tag` to API parameters."""
    filters = {}
    if arguments.tag:
        if len(arguments.tag) > 1:
            raise CommandError("failed jobs can be selected by only one tag; pass --tag once", EXIT_USAGE)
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
    found = [task for task in list_failures(space, None, filters) if text in (task["taskKey"], task["label"])]
    found = [task for task in found if task["retryable"]] or found
    if not found:
        raise NoSuchFailureError(
            f"no failed job has the ID, label or key {text!r}; list them with `runstate failed`. For a cancelled "
            "job, pass its ID, from `runstate jobs --state cancelled`"
        )
    if len(found) > 1:
        ids = ", ".join(task["id"] for task in found[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} failed jobs are named {text!r}; pass one of their IDs: {ids}")
    return str(found[0]["id"])


def list_failures(space: SpaceReader, limit: int | None, filters: Row) -> list[Row]:
    return list(space.rows("/failed-tasks", "tasks", limit, **filters))
