"""`runstate fork`: run the rest of an ended job again, as a new job."""

import argparse

from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.listing import positive_integer
from runstate_api.cli.common.task_lookup import TASK_HELP, find_task
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.core.types import Commands


def register(commands: Commands) -> None:
    fork = commands.add_parser(
        "fork",
        help="run an ended job again from a step, as a new job",
        description="Create a job with the input of one that has ended, and with its history before a step. The "
        "workers replay that history, and run the rest with new keys. The original is unchanged. This needs the "
        "permission content. A job that has succeeded has its content only for its queue's keep_history.",
    )
    fork.add_argument("task", metavar="JOB", help=TASK_HELP)
    fork.add_argument(
        "--from-step",
        type=positive_integer,
        required=True,
        metavar="STEP",
        help="the first step to run again; `runstate explain JOB` lists the numbers",
    )
    fork.add_argument(
        "--keep-answers",
        action="store_true",
        help="let the new job reuse the messages and answers from before that step, including any approval",
    )
    add_confirmation_option(fork)
    configure_command(fork, _run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    task = find_task(space, arguments.task, include_ended=True)
    step = arguments.from_step
    confirm(
        arguments, f"The fork pays for the model calls from step {step} on again, and repeats those steps' effects."
    )
    body = {"fromStep": step, "keepAnswers": arguments.keep_answers}
    created = space.change("POST", f"/tasks/{task['id']}/fork", body)
    return report(arguments, created, f"{arguments.task} forked from step {step} as {created['id']}")
