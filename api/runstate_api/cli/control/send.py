"""`runstate send` and `runstate answer`: send a message to a durable job, or answer one of its questions."""

import argparse
import sys

import msgspec

from runstate_api.cli.client.space_reader import segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.task_lookup import TASK_HELP, UNFINISHED, describe_task, find_task
from runstate_api.cli.control.changes import configure_command, report
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_cluster.runtime.text_files import EncodingError, decode_text
lazy from runstate._core.values import payloads
lazy from runstate.config import resolve_payload_store
lazy from runstate.errors import RunstateError


def register(commands: Commands) -> None:
    send = commands.add_parser(
        "send",
        help="send a message to a durable job",
        description="Store a message for a durable job. Its handler gets the message from `receive` or `receive_any`, "
        "now or later. A job that waits on the topic resumes. A message ends no other delay; "
        "`runstate wake` does. A failed or cancelled job keeps the message for its retry. `runstate explain JOB` "
        "shows the topics on which a job waits.",
    )
    send.add_argument("task", metavar="JOB", help=TASK_HELP)
    send.add_argument("topic", metavar="TOPIC", help="topic that the handler passes to `receive` or `receive_any`")
    send.add_argument("message", metavar="JSON", help="the message's data, or - to read it from standard input")
    send.add_argument("--key", metavar="KEY", help="send nothing if the topic already had a message with this key")
    configure_command(send, _send)
    answer = commands.add_parser(
        "answer",
        help="answer a job's question",
        description="Answer a question from `runstate questions`. The job's `ask` returns the value. A question takes "
        "one answer, so the command fails if it is no longer open. A failed job keeps the answer for its retry.",
    )
    answer.add_argument("question", metavar="ID", help="ID of the question")
    answer.add_argument(
        "value",
        metavar="VALUE",
        help="any JSON except null, such as true or false, or - to read it from standard input",
    )
    answer.add_argument("--by", metavar="NAME", help="who has answered; the job's steps and the console show it")
    configure_command(answer, _answer)


def _send(arguments: argparse.Namespace) -> int:
    data = _read_data(arguments.message, "message", """'{"amount": 12}' or '"some text"'""")
    body = {"topic": arguments.topic, "data": data}
    if arguments.key is not None:
        body["key"] = arguments.key
    space = SpaceWriter.from_arguments(arguments)
    task = find_task(space, arguments.task)
    body["data"] = _store_if_large(space, data)
    sent = space.change("POST", f"/tasks/{task['id']}/send", body)
    message = f"message {sent['number']} on {arguments.topic!r}"
    if sent.get("discarded"):
        cause = f"a retry from a step has discarded {message}, which has this key"
        return report(arguments, sent, f"nothing was sent: {cause}; to deliver it again, pass a new --key")
    if sent["duplicate"]:
        return report(arguments, sent, f"{describe_task(task)} already has {message} with this key; nothing was sent")
    kept = "" if task["state"] in UNFINISHED else "; it has ended, and keeps the message for `runstate retry`"
    return report(arguments, sent, f"sent {message} to {describe_task(task)}{kept}")


def _answer(arguments: argparse.Namespace) -> int:
    body = {"data": _read_data(arguments.value, "answer", """true, false or '"some text"'""")}
    if body["data"] is None:
        raise CommandError("the answer must not be null, which means a timeout; to decline, pass false", EXIT_USAGE)
    if arguments.by is not None:
        body["by"] = arguments.by
    space = SpaceWriter.from_arguments(arguments)
    question = space.get(f"/questions/{segment(arguments.question)}")
    body |= {"topic": question["id"], "step": question["step"], "data": _store_if_large(space, body["data"])}
    sent = space.change("POST", f"/tasks/{question['taskId']}/send", body)
    job = f"job {question['label']!r} ({question['taskId']})"
    kept = "" if question["taskState"] in UNFINISHED else "; it has ended, and keeps the answer for `runstate retry`"
    return report(arguments, sent, f"answered question {question['id']} of {job}{kept}")


def _store_if_large(space: SpaceWriter, data: object) -> object:
    """Return what to send for a message: its data, or a reference into the store of RUNSTATE_PAYLOAD_STORE."""
    try:
        prepared = payloads.prepare_message(resolve_payload_store(), data)
        if isinstance(prepared, payloads.Upload):
            prepared.write()
    except RunstateError as error:
        raise CommandError(error.message) from None
    return prepared


def _read_data(argument: str, what: str, examples: str) -> object:
    try:
        text = decode_text(sys.stdin.buffer.read()) if argument == "-" else argument.removeprefix("\ufeff")
        return msgspec.json.decode(text)
    except EncodingError as error:
        raise CommandError(f"failed to read the {what}: standard input {error}", EXIT_USAGE) from None
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise CommandError(f"failed to read the {what}: {error}. Pass JSON, such as {examples}", EXIT_USAGE) from None
