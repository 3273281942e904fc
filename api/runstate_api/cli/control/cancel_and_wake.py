"""`runstate cancel` and `runstate wake`: end an unfinished job, or its delay."""

import argparse

from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.listing import Row, find_queue
from runstate_api.cli.common.task_lookup import TASK_HELP, UNFINISHED, describe_task, find_task
from runstate_api.cli.control.changes import configure_command, report
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.plurals import pluralize


def register(commands: Commands) -> None:
    cancel = commands.add_parser(
        "cancel",
        help="cancel a job",
        description="Cancel a pending or running job. A running handler is signalled, not killed, and its result is "
        "rejected. The job keeps its input, so `runstate retry` can run it again. Cancelling the failed job of a "
        "failure hook gives that hook up. To cancel a whole run, use `runstate stop`.",
    )
    cancel.add_argument(
        "--reason",
        metavar="TEXT",
        default="cancelled from the command line",
        help="reason that the handler and the callers receive (default: %(default)s)",
    )
    wake = commands.add_parser(
        "wake",
        help="end a job's pause or delay",
        description="Make a job ready at once, whether it is paused, is waiting to be retried or was sent with a "
        "delay. If the job is running, skip the delay with which that attempt ends. If builds have declined it, they "
        "may take it again.",
    )
    cancel.add_argument("task", metavar="JOB", help=TASK_HELP)
    target = wake.add_mutually_exclusive_group(required=True)
    target.add_argument("task", metavar="JOB", nargs="?", help=TASK_HELP)
    target.add_argument(
        "--declined",
        metavar="QUEUE",
        help="give all declined jobs of this queue back to the builds that have declined them, for example after an "
        "outage of a service that their replay needs",
    )
    configure_command(cancel, _cancel)
    configure_command(wake, _wake)


def _cancel(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    task = find_task(space, arguments.task)
    if task["state"] in UNFINISHED:
        task = space.change("POST", f"/tasks/{task['id']}/cancel", {"reason": arguments.reason})
        if task["state"] == "CANCELLED":
            return _report(arguments, task, "is cancelled; to run it again, pass its ID to `runstate retry`")
    elif task["state"] == "FAILED" and "hookFor" in task:
        task = space.change("POST", f"/tasks/{task['id']}/cancel", {})
        return _report(arguments, task, "has failed, and its hook is given up; do its work by hand")
    return _report_ended(arguments, task)


def _wake(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    if arguments.declined is not None:
        return _wake_declined(arguments, space)
    task = space.change("POST", f"/tasks/{find_task(space, arguments.task)['id']}/wake", {})
    if task["state"] == "RUNNING":
        return _report(arguments, task, "is running; if this attempt ends with a delay, the delay is skipped")
    if task["state"] == "PENDING":
        return _report(arguments, task, "has no delay left, and starts in its turn")
    return _report_ended(arguments, task)


def _wake_declined(arguments: argparse.Namespace, space: SpaceWriter) -> int:
    queue_id = find_queue(space.get("/mailboxes")["mailboxes"], arguments.declined)
    path = f"/mailboxes/{queue_id}/declined/wake"
    batch = space.change("POST", path, {})
    count = batch["changed"]
    while batch["nextCursor"] is not None:
        batch = space.change("POST", path, {"cursor": batch["nextCursor"]})
        count += batch["changed"]
    summary = f"gave {pluralize(count, 'declined job')} of queue {arguments.declined!r} back to all builds"
    return report(arguments, {"changed": count}, summary)


def _report(arguments: argparse.Namespace, task: Row, outcome: str) -> int:
    return report(arguments, task, f"{describe_task(task)} {outcome}")


def _report_ended(arguments: argparse.Namespace, task: Row) -> int:
    return _report(arguments, task, f"has already ended ({task['state'].lower()}); nothing was changed")
