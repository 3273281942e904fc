"""`runstate export`: save a job that has ended as one JSON file."""

import argparse
import json

from runstate_api.cli.client.settings import add_connection_options
from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.task_lookup import TASK_HELP, find_task
from runstate_api.cli.core.errors import CommandError
from runstate_api.cli.core.types import Commands
lazy from runstate.config import resolve_payload_store
lazy from runstate.durable.history import job_file
lazy from runstate.errors import RunstateError


def register(commands: Commands) -> None:
    export = commands.add_parser(
        "export",
        help="save an ended job with its history as a JSON file",
        description="Save a job that has ended as one JSON file, with its input, its result, its history, its messages "
        "and the results of its sub-agents. This needs the permission content. A job that has succeeded has its "
        "content only for its queue's keep_history. Values over 64 KiB are read from RUNSTATE_PAYLOAD_STORE.",
    )
    export.add_argument("task", metavar="JOB", help=TASK_HELP)
    export.add_argument("file", metavar="FILE", nargs="?", default="-", help="output file (default: standard output)")
    add_connection_options(export, of_space=True)
    export.set_defaults(run=_run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    task = find_task(space, arguments.task, include_ended=True)
    pages = list(space.pages(f"/tasks/{task['id']}/export", limit=None))
    try:
        file = job_file.assemble(pages, resolve_payload_store())
        if arguments.file != "-":
            job_file.write(file, arguments.file)
    except (RunstateError, OSError) as error:
        raise CommandError(f"failed to export job {task['id']}: {error}") from None
    if arguments.file == "-":
        print(json.dumps(file, indent=2))
    return 0
