"""`runstate runs`: the runs of a space, as a list."""

import argparse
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
        description="The runs of a space, oldest first. `runstate explain RUN` looks into one.",
    )
    runs.add_argument(
        "--state", type=str.upper, choices=STATES, default="ACTIVE", help="those in this state (default: %(default)s)"
    )
    add_run_option(runs, "those directly below this run")
    add_list_options(runs, _run, "runs")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    state = None if arguments.state == "ALL" else arguments.state
    parent_id = find_run(space, arguments.of_run)
    rows = list(space.rows("/scopes", "scopes", arguments.limit, state=state, parentId=parent_id))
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
    which = "run" if state is None else f"{state.lower()} run"
    empty = f"there is no {which} " + (f"in {space.name}" if parent_id is None else f"below {parent_id}")
    if state is not None:
        empty += "; --state all shows those in every state"
    return show(arguments, rows, ("ID", "NAME", "STATE", "AGE", "DEADLINE", "BELOW"), cells, cut=("NAME",), empty=empty)
