"""`runstate runs`: list a space's runs."""

import argparse
from itertools import islice
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.observe.listing import add_list_options, add_run_option, find_run, show

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

STATES = ("ACTIVE", "COMPLETED", "CANCELLED", "EXPIRED", "ALL")


def register(commands: "Commands") -> None:
    runs = commands.add_parser(
        "runs",
        help="list runs",
        description="List a space's runs, oldest first. Use `runstate explain RUN` for the details of one run.",
    )
    runs.add_argument(
        "--state",
        type=str.upper,
        choices=STATES,
        default="ACTIVE",
        help="show only runs in this state (default: %(default)s)",
    )
    add_run_option(runs, "show only the direct children of this run")
    add_list_options(runs, _run, "runs")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    state = None if arguments.state == "ALL" else arguments.state
    parent_id = find_run(space, arguments.of_run)
    # The cluster filters by stored state, which stays ACTIVE when a run ends with its parent or at its deadline.
    listed = space.rows("/scopes", "scopes", state=state if state == "ACTIVE" else None, parentId=parent_id)
    rows = list(islice((run for run in listed if state in (None, run["effective"])), arguments.limit))
    cells = (
        (
            run["id"],
            run["name"],
            run["effective"],
            age(run["createdAt"], space.now),
            relative(run["deadline"], space.now),
            run["parentId"],
        )
        for run in rows
    )
    which = "runs" if state is None else f"{state.lower()} runs"
    empty = f"no {which} found " + (f"in space {space.name}" if parent_id is None else f"under {parent_id}")
    if state is not None:
        empty += "; use --state all to include every state"
    return show(
        arguments, rows, ("ID", "NAME", "STATE", "AGE", "DEADLINE", "PARENT"), cells, cut=("NAME",), empty=empty
    )
