"""The `--tag` flag of `runstate stop` and `runstate purge`."""

import argparse
import sys
from collections.abc import Sequence

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import SHOWN_NAMES_MAX, Row, run_tag
from runstate_api.cli.common.run_lookup import describe_run
from runstate_api.cli.core.errors import EXIT_USAGE, CommandError
from runstate_api.cli.core.table import sanitize


def add_tag_option(parser: argparse.ArgumentParser, which: str) -> None:
    parser.add_argument(
        "--tag",
        type=run_tag,
        action="append",
        metavar="NAME=VALUE",
        help=f"instead of RUN, select {which}; repeat it to require several",
    )


def describe_tags(arguments: argparse.Namespace) -> str:
    return " and ".join("=".join(tag) for tag in arguments.tag)


def find_tagged(space: SpaceReader, arguments: argparse.Namespace) -> tuple[list[Row], list[Row]]:
    """Return the topmost active runs that have all the tags, and the topmost ended ones."""
    tags = arguments.tag
    if len(dict(tags)) < len(set(tags)):
        raise CommandError(f"no run can have {describe_tags(arguments)}; use one command for each value", EXIT_USAGE)
    listed = space.rows("/scopes", "scopes", tag="=".join(tags[0]))  # the cluster filters by one tag
    found = [run for run in listed if all(tag in run["tags"].items() for tag in tags)]
    active = [run for run in found if run["effective"] == "ACTIVE"]
    ended = [run for run in found if run["effective"] != "ACTIVE"]
    return _topmost(active), _topmost(ended)


def _topmost(runs: Sequence[Row]) -> list[Row]:
    """The run of a group is left out, because it is stopped and purged with its parent."""
    ids = {run["id"] for run in runs}
    return [run for run in runs if run["parentId"] not in ids and not run.get("group")]


def show_runs(runs: Sequence[Row]) -> None:
    """List the runs that a command is about to change."""
    for run in runs[:SHOWN_NAMES_MAX]:
        print(sanitize(f"  {describe_run(run)}"), file=sys.stderr)
    if len(runs) > SHOWN_NAMES_MAX:
        rest = len(runs) - SHOWN_NAMES_MAX
        print(f"  … and {rest:,} more; `runstate runs --state all` takes the same --tag", file=sys.stderr)
