"""`runstate cancel` and `runstate wake`: end an unfinished task, or its delay."""

import argparse
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.control.changes import configure_command, report
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.observe.listing import SHOWN_NAMES_MAX, Row
from runstate_api.cli.observe.tasks import UNFINISHED

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    cancel = commands.add_parser(
        "cancel",
        help="cancel a task",
        description="Cancel a pending or running task. A running handler is signalled, not killed, and its result is "
        "rejected. The task keeps its input, so `runstate retry` can run it again. To cancel a whole run, use "
        "`runstate stop`. Requires feature level 3.",
    )
    cancel.add_argument(
        "--reason",
        metavar="TEXT",
        default="cancelled from the command line",
        help="reason that the handler and the callers receive (default: %(default)s)",
    )
    wake = commands.add_parser(
        "wake",
        help="end a task's delay",
        description="End a task's delay, whether it was postponed with RetryLater, is waiting to be retried or was "
        "sent with a delay. If the task is running, skip the delay with which that attempt ends. Requires feature "
        "level 3.",
    )
    for parser, run in ((cancel, _cancel), (wake, _wake)):
        parser.add_argument(
            "task",
            metavar="TASK",
            help="ID, label or key of a task, from `runstate tasks`; a retried task stands for its latest generation",
        )
        configure_command(parser, run)


def _cancel(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    space.require_feature_level(3, "`runstate cancel`")
    task = _find_task(space, arguments.task)
    if task["state"] in UNFINISHED:
        task = space.change("POST", f"/tasks/{task['id']}/cancel", {"reason": arguments.reason})
        if task["state"] == "CANCELLED":
            return _report(arguments, task, "is cancelled; to run it again, pass its ID to `runstate retry`")
    return _report_ended(arguments, task)


def _wake(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    space.require_feature_level(3, "`runstate wake`")
    task = space.change("POST", f"/tasks/{_find_task(space, arguments.task)['id']}/wake", {})
    if task["state"] == "RUNNING":
        return _report(arguments, task, "is running; if this attempt ends with a delay, the delay is skipped")
    if task["state"] == "PENDING":
        return _report(arguments, task, "has no delay left, and starts in its turn")
    return _report_ended(arguments, task)


def _find_task(space: SpaceWriter, text: str) -> Row:
    """Return the latest generation of the task with this ID, or the only unfinished task with this label or key."""
    if text.startswith("tsk_"):
        task = space.get(f"/tasks/{segment(text)}")
        while "retriedAs" in task:
            task = space.get(f"/tasks/{task['retriedAs']}")
        return task
    found = {
        task["id"]: task
        for state in ("PENDING", "RUNNING")  # in this order, so that a task that starts meanwhile is found
        for task in space.rows("/tasks", "tasks", state=state)
        if text in (task["taskKey"], task["label"])
    }
    if not found:
        raise CommandError(f"no unfinished task has the ID, label or key {text!r}; list them with `runstate tasks`")
    if len(found) > 1:
        ids = ", ".join(list(found)[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} unfinished tasks are named {text!r}; pass one of their IDs: {ids}")
    return next(iter(found.values()))


def _report(arguments: argparse.Namespace, task: Row, outcome: str) -> int:
    generation = f", generation {task['generation']}" if task["generation"] > 1 else ""
    return report(arguments, task, f"task {task['label']!r} ({task['id']}{generation}) {outcome}")


def _report_ended(arguments: argparse.Namespace, task: Row) -> int:
    return _report(arguments, task, f"has already ended ({task['state'].lower()}); nothing was changed")
