"""`runstate stop`: cancel a run and its descendants."""

import argparse

from runstate_api.cli.client.space_reader import segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.run_lookup import choose_run, describe_run
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.control.tagged_runs import add_tag_option, describe_tags, find_tagged, show_runs
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.plurals import pluralize


def register(commands: Commands) -> None:
    stop = commands.add_parser(
        "stop",
        help="cancel a run and its unfinished jobs",
        description="Cancel a run and its descendants. Their pending jobs are cancelled, workers are notified, "
        "and their failed jobs can no longer be retried. This is irreversible. A program that later joins the same "
        "name starts a new, empty run. To hold work back for a while, use `runstate pause`.",
    )
    stop.add_argument("of_run", nargs="?", metavar="RUN", help="name, key or ID of the run, from `runstate runs`")
    add_tag_option(stop, "the active runs with this tag")
    add_confirmation_option(stop)
    configure_command(stop, _run)


def _run(arguments: argparse.Namespace) -> int:
    if (arguments.of_run is None) == (arguments.tag is None):
        raise CommandError("pass either RUN to stop one run, or --tag to stop many", EXIT_USAGE)
    space = SpaceWriter.from_arguments(arguments)
    if arguments.tag:
        return _stop_tagged(space, arguments)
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


def _stop_tagged(space: SpaceWriter, arguments: argparse.Namespace) -> int:
    active, _ = find_tagged(space, arguments)
    if not active:
        return report(arguments, [], f"no active run has {describe_tags(arguments)}; nothing was changed")
    which = f"{pluralize(len(active), 'run')} with {describe_tags(arguments)}"
    show_runs(active)
    confirm(
        arguments,
        f"This permanently cancels {which} in space {space.name!r}, with all child runs and unfinished jobs. Failed "
        "jobs can no longer be retried.",
    )
    stopped = [space.change("POST", f"/scopes/{run['id']}/cancel", {}) for run in active]
    return report(arguments, stopped, f"stopped {which}")
