"""`runstate pause` and `runstate resume`: stop and restart the deliveries of a queue."""

import argparse

from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.listing import find_queue
from runstate_api.cli.control.changes import configure_command, report
from runstate_api.cli.core.types import Commands

STATES = {"pause": "is paused: it accepts jobs, but starts none", "resume": "is delivering"}


def register(commands: Commands) -> None:
    pause = commands.add_parser(
        "pause",
        help="stop delivering a queue's jobs",
        description="Stop delivering a queue's jobs and messages, in all runs. The queue still accepts new ones, and "
        "running ones finish. Deadlines still apply. Use `runstate resume` to continue.",
    )
    resume = commands.add_parser(
        "resume", help="resume a paused queue", description="Resume a paused queue. Waiting workers continue at once."
    )
    for action, parser in (("pause", pause), ("resume", resume)):
        parser.add_argument("queue", metavar="QUEUE", help="name or ID of the queue, from `runstate queues`")
        parser.set_defaults(action=action)
        configure_command(parser, _run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    queue_id = find_queue(space.get("/mailboxes")["mailboxes"], arguments.queue)
    queue = space.change("POST", f"/mailboxes/{queue_id}/{arguments.action}", {})
    return report(arguments, queue, f"queue {queue['name']!r} {STATES[arguments.action]}")
