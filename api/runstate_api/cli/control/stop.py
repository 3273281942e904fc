"""`runstate stop`: cancel a run and its descendants."""

import argparse
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.run_lookup import choose_run, describe_run
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands


def register(commands: "Commands") -> None:
    stop = commands.add_parser(
        "stop",
        help="cancel a run and its unfinished jobs",
        description="Cancel a run and its descendants. Their pending jobs are cancelled, workers are notified, "
        "and their failed jobs can no longer be retried. This is irreversible. A program that later joins the same "
        "name starts a new, empty run. To hold work back for a while, use `runstate pause`.",
    )
    stop.add_argument("of_run", metavar="RUN", help="name, key or ID of the run, from `runstate runs`")
    add_confirmation_option(stop)
    configure_command(stop, _run)


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    run_id = segment(choose_run(space, arguments.of_run))
    run = space.get(f"/scopes/{run_id}")
    name = describe_run(run)
    if run["effective"] != "ACTIVE":
        return report(arguments, run, f"{name} has already ended ({run['effective'].lower()}); nothing was changed")
    confirm(
        arguments,
        f"This permanently cancels {name} in space {space.name!r}, with its child runs and unfinished jobs. Its "
        "failed jobs can no longer be retried.",
    )
    run = space.change("POST", f"/scopes/{run_id}/cancel", {})
    return report(arguments, run, f"{name} is {run['effective'].lower()}")
