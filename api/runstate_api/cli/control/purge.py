"""`runstate purge`: delete ended runs or old results. `runstate space purge` shares its flags and output."""

import argparse
from collections.abc import Callable
from typing import Any

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.client.space_writer import SpaceWriter
from runstate_api.cli.common.run_lookup import candidates, choose_run, describe_run
from runstate_api.cli.control.changes import add_confirmation_option, configure_command, confirm, report
from runstate_api.cli.control.tagged_runs import add_tag_option, describe_tags, find_tagged, show_runs
from runstate_api.cli.core.durations import format_duration, whole_seconds
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.types import Commands
from runstate_statemachine.schema.plurals import pluralize

WAIT_MS = 3_000  # per long poll; shorter than the timeout of a request
IN_USE = "a client still holds a lease or a budget reservation"
SEE_USAGE = "`runstate usage` shows what uses the storage, and how to free it"
ERASES = " It also erases the text from events, stored responses and the audit log."
RETRY_UNDO = "`runstate failed` lists the job of that hook. Retry it, or give it up with `runstate cancel`"
DETAILS = (
    "Their results, jobs, messages and dead letters are deleted, and budgets keep their spending. This is "
    "irreversible. It works in a full space, and while the cluster rejects new work for lack of disk space or memory. "
    f"A run is skipped while {IN_USE} in it, or while one of its jobs has an unfinished failure hook "
    "or a failed undo. Its key stays ended for the retention period."
)


def register(commands: Commands) -> None:
    purge = commands.add_parser(
        "purge",
        help="delete ended runs or old results to free storage",
        description=f"Delete completed, cancelled and expired runs with their descendants. {DETAILS} To free storage "
        "in a run that stays active, use --results-older-than.",
    )
    purge.add_argument(
        "of_run",
        nargs="?",
        metavar="RUN",
        help="name, key or ID of the run, from `runstate runs --state all`; without --results-older-than, the name of "
        "a top-level run means the latest ended run with it",
    )
    purge.add_argument("--all", action="store_true", help="purge all ended runs of the space")
    add_age_option(purge)
    add_tag_option(purge, "the ended runs with this tag")
    purge.add_argument(
        "--erase",
        action="store_true",
        help="with RUN or --tag, also remove the runs' text from events, stored responses and the audit log",
    )
    purge.add_argument(
        "--results-older-than",
        type=_age,
        metavar="DURATION",
        help="keep RUN, and delete its once results, finished jobs and ended child runs of this age, such as 2d; their "
        "inputs run again if they are repeated",
    )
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
    if purge["purged"] or purge["skipped"]:
        return report(arguments, purge, f"purged {_runs(purge['purged'])}; {_freed(purge)}")
    return report(arguments, purge, f"no ended run to purge; {SEE_USAGE}")


def _freed(purge: dict[str, Any]) -> str:
    skipped = f"; skipped {_runs(purge['skipped'])} in which {IN_USE}" if purge["skipped"] else ""
    skipped += f", or which a failure hook in queue {purge['hookQueue']!r} needs" if "hookQueue" in purge else ""
    if "failedUndoQueue" in purge:
        skipped += f", or whose undo in queue {purge['failedUndoQueue']!r} has failed. {RETRY_UNDO}"
    return f"freed {purge['freedRecords']:,} records, {purge['freedBytes']:,} bytes{skipped}"


def _run(arguments: argparse.Namespace) -> int:
    if arguments.tag or arguments.erase:
        by_age = arguments.all or arguments.older_than is not None or arguments.results_older_than is not None
        if by_age:
            raise CommandError("--erase and --tag do not work with --all or an age; pass RUN or --tag", EXIT_USAGE)
        if (arguments.of_run is None) == (arguments.tag is None):
            raise CommandError("pass either RUN to select one run, or --tag to select many", EXIT_USAGE)
        return _purge_tagged(arguments) if arguments.tag else _erase_run(arguments)
    if arguments.results_older_than is not None:
        return _purge_results(arguments)
    if (arguments.of_run is not None) == (arguments.all or arguments.older_than is not None):
        raise CommandError(
            "pass either RUN to purge one run, or --all, --older-than or --tag to purge many", EXIT_USAGE
        )
    space = SpaceWriter.from_arguments(arguments)
    body: dict[str, object]
    if arguments.of_run is None:
        confirm_all(arguments, repr(space.name))
        body = {"olderThanSeconds": arguments.older_than or 0}
    else:
        run = _find_ended_run(space, arguments.of_run, "to delete its old results, add `--results-older-than 2d`")
        confirm(arguments, f"This permanently deletes {describe_run(run)} in space {space.name!r}, with its results.")
        body = {"scopeId": run["id"]}
    purge = wait_until_done(space.change("POST", "/purges", body), space.get)
    if purge["skipped"] and arguments.of_run is not None:
        _raise_for_hook(purge, f"purge run {arguments.of_run!r}")
        if "failedUndoQueue" in purge:
            raise CommandError(
                f"failed to purge run {arguments.of_run!r}: a hook in queue {purge['failedUndoQueue']!r} has failed to "
                f"undo one of its jobs. {RETRY_UNDO}"
            )
        raise CommandError(
            f"failed to purge run {arguments.of_run!r}: {IN_USE} in it. Retry when the lease has expired, or the "
            "reservation has been settled or voided"
        )
    return report_purge(arguments, purge)


def _raise_for_hook(purge: dict[str, Any], action: str) -> None:
    if "hookQueue" in purge:
        raise CommandError(
            f"failed to {action}: a failure hook in queue {purge['hookQueue']!r} has yet to handle a job there. Repeat "
            "the command when it has run; `runstate queues` shows whether it has a worker"
        )


def _erase_run(arguments: argparse.Namespace) -> int:
    """An ID is not looked up, because a run that has been purged can still be erased."""
    space = SpaceWriter.from_arguments(arguments)
    run: dict[str, Any] = {"id": arguments.of_run, "name": None}
    if not arguments.of_run.startswith("scp_"):
        run = _find_ended_run(space, arguments.of_run, "stop it first with `runstate stop`")
    confirm(arguments, f"This permanently deletes {describe_run(run)} in space {space.name!r}.{ERASES}")
    return _erase(space, arguments, {"scopeId": run["id"]})


def _purge_tagged(arguments: argparse.Namespace) -> int:
    space = SpaceWriter.from_arguments(arguments)
    active, ended = find_tagged(space, arguments)
    tags = describe_tags(arguments)
    if active and arguments.erase:
        show_runs(active)
        raise CommandError(f"failed to erase {tags}: the runs above are active; use `runstate stop --tag` first")
    show_runs(ended)
    consequence = f"This permanently deletes {_runs(len(ended))} with {tags} in space {space.name!r}."
    body: dict[str, object] = {"tags": dict(arguments.tag)}
    if arguments.erase:
        confirm(arguments, f"{consequence}{ERASES} That includes such child runs that were purged earlier.")
        return _erase(space, arguments, body)
    confirm(arguments, consequence + (f" Still active, and therefore kept: {_runs(len(active))}." if active else ""))
    return report_purge(arguments, wait_until_done(space.change("POST", "/purges", body), space.get))


def _erase(space: SpaceWriter, arguments: argparse.Namespace, body: dict[str, object]) -> int:
    purge = wait_until_done(space.change("POST", "/purges", body | {"erase": True}), space.get)
    if purge["skipped"]:
        _raise_for_hook(purge, f"erase {_runs(purge['skipped'])}")
        raise CommandError(
            f"failed to erase {_runs(purge['skipped'])}: {IN_USE} there, or a job elsewhere waits for a result. "
            "Repeat the command when the lease has expired, the reservation is settled or voided, or that job has ended"
        )
    summary = f"purged {_runs(purge['purged'])} and erased {pluralize(purge['erasedEvents'], 'event')}"
    if "failedUndoQueue" in purge:
        summary += f"; gave up a failed undo in queue {purge['failedUndoQueue']!r}, so do its work by hand"
    if not (purge["purged"] or purge["erasedEvents"]):
        summary += "; check the spelling. The events of a top-level run that was purged earlier cannot be found"
    return report(arguments, purge, summary)


def _purge_results(arguments: argparse.Namespace) -> int:
    if arguments.of_run is None or arguments.all or arguments.older_than is not None:
        raise CommandError(
            "--results-older-than needs RUN, and excludes --all and --older-than; for example: "
            "`runstate purge default --results-older-than 2d`",
            EXIT_USAGE,
        )
    space, seconds = SpaceWriter.from_arguments(arguments), arguments.results_older_than
    run = space.get(f"/scopes/{segment(choose_run(space, arguments.of_run))}")
    which = f"results older than {format_duration(seconds)} in {describe_run(run)}"
    confirm(
        arguments,
        f"This permanently deletes the {which} of space {space.name!r}: once results, finished jobs, groups and "
        "ended child runs. The inputs of those results and jobs will run again if they are repeated. Unfinished jobs "
        "stay, and so do the failed jobs and dead letters of active runs.",
    )
    started = space.change("POST", "/purges", {"scopeId": run["id"], "resultsOlderThanSeconds": seconds})
    purge = wait_until_done(started, space.get)
    children = f", including {_runs(purge['purged'])}" if purge["purged"] else ""
    if not purge["freedRecords"] and not purge["skipped"]:
        return report(arguments, purge, f"found no {which}; try a shorter age. {SEE_USAGE}")
    summary = f"purged the {which}{children}; {_freed(purge)}. Groups are deleted in the background"
    return report(arguments, purge, summary)


def _find_ended_run(space: SpaceReader, text: str, remedy: str) -> dict[str, Any]:
    """Return the latest ended run that `text` can mean. Raises CommandError."""
    found = [space.get(f"/scopes/{segment(text)}")] if text.startswith("scp_") else candidates(space, text)
    ended = [run for run in found if run["effective"] != "ACTIVE"]
    if not ended:
        raise CommandError(f"failed to purge run {text!r}: it is active; {remedy}")
    return ended[-1]


def _age(text: str) -> int:
    seconds = whole_seconds(text)
    if seconds < 0:
        raise argparse.ArgumentTypeError(f"{text!r} is negative; use a duration such as 1h")
    return seconds


def _runs(count: int) -> str:
    return "1 run" if count == 1 else f"{count:,} runs"
