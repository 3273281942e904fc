"""`runstate purge`: delete ended runs to free storage. `runstate space purge` shares its flags and output."""

import argparse
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.core.durations import format_duration, whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.observe.listing import NoSuchRunError

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

WAIT_MS = 3_000  # per long poll; shorter than the timeout of a request
IN_USE = "a client still holds a lease or a budget reservation"
DETAILS = (
    "Their results, tasks, messages and dead letters are deleted, and budgets keep their spending. This is "
    "irreversible. It works in a full space, and while the cluster rejects new work for lack of disk space or memory. "
    f"A run is skipped while {IN_USE} in it. Requires feature level 2."
)


def register(commands: "Commands") -> None:
    purge = commands.add_parser(
        "purge",
        help="delete ended runs to free storage",
        description=f"Delete completed, cancelled and expired runs with their descendants. {DETAILS}",
    )
    purge.add_argument(
        "of_run",
        nargs="?",
        metavar="RUN",
        help="ID of an ended run, or a name for the latest ended run with it, from `runstate runs --state all`",
    )
    purge.add_argument("--all", action="store_true", help="purge all ended runs of the space")
    add_age_option(purge)
    add_confirmation_option(purge)
    configure_command(purge, _run)


def add_age_option(parser: argparse.ArgumentParser) -> None:
    """Add `--older-than`."""
    parser.add_argument(
        "--older-than",
        type=_age,
        metavar="DURATION",
        help="purge the runs that ended at least this long ago, such as 1h",
    )


def confirm_all(arguments: argparse.Namespace, space: str) -> None:
    """Ask before purging the ended runs of a space. Raises CommandError if the user declines."""
    which = f"that ended at least {format_duration(arguments.older_than)} ago" if arguments.older_than else "that ended"
    confirm(arguments, f"This permanently deletes all runs {which} in space {space}, with their results.")


def wait_until_done(purge: dict[str, Any], get: Callable[[str], dict[str, Any]]) -> dict[str, Any]:
    """Return the finished purge. `get` reads a path relative to the space."""
    while purge["state"] != "DONE":
        purge = get(f"/purges/{purge['id']}?waitMs={WAIT_MS}")
    return purge


def report_purge(arguments: argparse.Namespace, purge: dict[str, Any]) -> int:
    """Print what a finished purge has done, and return the exit status."""
    summary = f"purged {_runs(purge['purged'])}; freed {purge['freedRecords']:,} records, {purge['freedBytes']:,} bytes"
    if purge["skipped"]:
        summary += f"; skipped {_runs(purge['skipped'])} in which {IN_USE}"
    elif not purge["purged"]:
        summary = "no ended run to purge; list the active runs with `runstate runs`, and end one with `runstate stop`"
    return report(arguments, purge, summary)


def _run(arguments: argparse.Namespace) -> int:
    if (arguments.of_run is not None) == (arguments.all or arguments.older_than is not None):
        raise CommandError("pass either RUN to purge one run, or --all or --older-than to purge many", EXIT_USAGE)
    space = SpaceWriter.from_arguments(arguments)
    space.require_feature_level(2, "`runstate purge`")
    body: dict[str, object]
    if arguments.of_run is None:
        confirm_all(arguments, repr(space.name))
        body = {"olderThanSeconds": arguments.older_than or 0}
    else:
        run_id = _find_ended_run(space, arguments.of_run)
        confirm(arguments, f"This permanently deletes run {run_id} in space {space.name!r}, with its results.")
        body = {"scopeId": run_id}
    purge = wait_until_done(space.change("POST", "/purges", body), space.get)
    if purge["skipped"] and arguments.of_run is not None:
        raise CommandError(
            f"failed to purge run {arguments.of_run!r}: {IN_USE} in it. Retry when the lease has expired, or the "
            "reservation has been settled or voided"
        )
    return report_purge(arguments, purge)


def _find_ended_run(space: SpaceReader, text: str) -> str:
    """Resolve a name to the latest ended run that has it, preferring top-level runs. An ID is returned unchanged."""
    if text.startswith("scp_"):
        return text
    named = [run for run in space.rows("/scopes", "scopes") if run["name"] == text]
    if not named:
        raise NoSuchRunError(f"run {text!r} not found; list the runs with `runstate runs --state all`")
    named = [run for run in named if run["parentId"] is None] or named
    ended = [run for run in named if run["effective"] != "ACTIVE"]
    if not ended:
        raise CommandError(f"failed to purge run {text!r}: it is active; end it first with `runstate stop`")
    return str(ended[-1]["id"])


def _age(text: str) -> int:
    seconds = whole_seconds(text)
    if seconds < 0:
        raise argparse.ArgumentTypeError(f"{text!r} is negative; use a duration such as 1h")
    return seconds


def _runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"
