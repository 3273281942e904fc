"""`runstate send`: send a message to a durable job."""

import argparse
import sys
from typing import TYPE_CHECKING

import msgspec

from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.task_lookup import TASK_HELP, UNFINISHED, describe_task, find_task
from runstate_api.cli.control.changes import configure_command, report
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    send = commands.add_parser(
        "send",
        help="send a message to a durable job",
        description="Store a message for a durable job. Its handler gets the message from `receive` or `receive_any`, "
        "now or later. A job that waits on the topic resumes. From feature level 5, a message ends no other delay; "
        "`runstate wake` does. A failed or cancelled job keeps the message for its retry. `runstate explain JOB` "
        "shows the topics on which a job waits. Requires feature level 4.",
    )
    send.add_argument("task", metavar="JOB", help=TASK_HELP)
    send.add_argument("topic", metavar="TOPIC", help="topic that the handler passes to `receive` or `receive_any`")
    send.add_argument("message", metavar="JSON", help="the message's data, or - to read it from standard input")
    send.add_argument("--key", metavar="KEY", help="send nothing if the topic already had a message with this key")
    configure_command(send, _run)


def _run(arguments: argparse.Namespace) -> int:
    body = {"topic": arguments.topic, "data": _read_data(arguments.message)}
    if arguments.key is not None:
        body["key"] = arguments.key
    space = SpaceWriter.from_arguments(arguments)
    space.require_feature_level(4, "`runstate send`")
    task = find_task(space, arguments.task)
    sent = space.change("POST", f"/tasks/{task['id']}/send", body)
    message = f"message {sent['number']} on {arguments.topic!r}"
    if sent["duplicate"]:
        return report(arguments, sent, f"{describe_task(task)} already has {message} with this key; nothing was sent")
    kept = "" if task["state"] in UNFINISHED else "; it has ended, and keeps the message for `runstate retry`"
    return report(arguments, sent, f"sent {message} to {describe_task(task)}{kept}")


def _read_data(argument: str) -> object:
    try:
        return msgspec.json.decode(sys.stdin.buffer.read() if argument == "-" else argument)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise CommandError(
            f"failed to read the message: {error}. Pass JSON, such as '{{\"amount\": 12}}' or '\"some text\"'",
            EXIT_USAGE,
        ) from None
