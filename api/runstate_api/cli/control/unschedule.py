"""`runstate unschedule`: delete a queue's schedule."""

import argparse

from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row, add_run_option, find_queue
from runstate_api.cli.common.queue_details import format_recurrence
from runstate_api.cli.common.run_lookup import describe_run, find_run
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.types import Commands


def register(commands: Commands) -> None:
    unschedule = commands.add_parser(
        "unschedule",
        help="delete a queue's schedule",
        description="Delete a schedule, so that it submits no more jobs. Jobs that it has submitted are unaffected. "
        "A program that declares the schedule again recreates it.",
    )
    unschedule.add_argument("queue", metavar="QUEUE", help="name or ID of the queue, from `runstate queues`")
    unschedule.add_argument("name", metavar="NAME", help="name or ID of the schedule, from `runstate queues QUEUE`")
    add_run_option(unschedule, "run of the schedule, if several runs use its name")
    add_confirmation_option(unschedule)
    configure_command(unschedule, _run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    schedule = _find_schedule(space, arguments)
    run = describe_run(space.get(f"/scopes/{schedule['scopeId']}"))
    name = f"schedule {schedule['name']!r} ({format_recurrence(schedule)}) of queue {arguments.queue!r} in {run}"
    confirm(arguments, f"This deletes {name}. It submits no more jobs until a program declares it again.")
    body = {field: schedule[field] for field in ("scopeId", "mailboxId", "name")}
    response = space.change("POST", "/schedules/cancel", body)
    return report(arguments, response, f"deleted {name}" if response["cancelled"] else f"{name} had already ended")


def _find_schedule(space: SpaceWriter, arguments: argparse.Namespace) -> Row:
    queue_id = find_queue(space.get("/mailboxes")["mailboxes"], arguments.queue)
    run_id = find_run(space, arguments.of_run)
    found = [
        schedule
        for schedule in space.rows("/schedules", "schedules", mailboxId=queue_id)
        if arguments.name in (schedule["name"], schedule["id"]) and run_id in (None, schedule["scopeId"])
    ]
    if not found:
        where = "" if run_id is None else f" in run {arguments.of_run!r}"
        raise CommandError(
            f"queue {arguments.queue!r} has no schedule {arguments.name!r}{where}; list its schedules with "
            "`runstate queues QUEUE`"
        )
    if len(found) > 1:
        ids = ", ".join(schedule["scopeId"] for schedule in found[:SHOWN_NAMES_MAX])
        raise CommandError(f"{len(found)} runs have a schedule {arguments.name!r}; pass one of them with --run: {ids}")
    return found[0]
