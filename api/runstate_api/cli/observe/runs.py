"""`runstate runs`: list a space's runs."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.common.listing import (
    Row,
    add_list_options,
    add_run_option,
    add_time_options,
    run_tag,
    show,
    time_filter,
)
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.core.types import Commands

STATES = ("ACTIVE", "COMPLETED", "CANCELLED", "EXPIRED", "ALL")
HEADINGS = ("ID", "NAME", "KEY", "STATE", "AGE", "DEADLINE", "PARENT", "TAGS")


def register(commands: Commands) -> None:
    runs = commands.add_parser(
        "runs",
        help="list runs",
        description="List a space's runs, oldest first. Use `runstate explain RUN` for the details of one run. WHEN is "
        "a duration before now, such as 2h, or a time, such as 2026-01-31T14:30, which is local unless it has an "
        "offset.",
    )
    runs.add_argument(
        "--state",
        type=str.upper,
        choices=STATES,
        help="show only runs in this state (default: ACTIVE, or ALL with --key)",
    )
    add_run_option(runs, "show only the direct children of this run", "--parent")
    runs.add_argument("--key", type=_key, metavar="KEY", help="show only child runs with this key")
    runs.add_argument(
        "--tag",
        type=run_tag,
        action="append",
        metavar="NAME=VALUE",
        help="show only runs that have or inherit this tag; repeat it to require several",
    )
    add_time_options(runs, "runs")
    runs.add_argument("--newest", action="store_true", help="list the newest runs first")
    add_list_options(runs, _run, "runs")


def format_tags(run: Row) -> str:
    """Format a run's tags as `name=value` pairs."""
    return " ".join(f"{name}={value}" for name, value in run.get("tags", {}).items())


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    state = arguments.state or ("ALL" if arguments.key else "ACTIVE")
    parent_id = find_run(space, arguments.of_run)
    rows = list(islice(_matches(space, arguments, None if state == "ALL" else state, parent_id), arguments.limit + 1))
    order, hint = ("newest", "") if arguments.newest else ("oldest", ", or use --newest")
    hint += "; to narrow the list, use --since, --until, --tag or --key"
    shown = [_cells(run, space.now) for run in rows[: arguments.limit]]
    headings = [name for name in HEADINGS if name not in ("KEY", "TAGS") or any(cells[name] for cells in shown)]
    which = "runs" if state == "ALL" else f"{state.lower()} runs"
    if any(getattr(arguments, flag) is not None for flag in ("key", "tag", "since", "until")):
        which = f"matching {which}"
    empty = f"no {which} found " + (f"in space {space.name}" if parent_id is None else f"under {parent_id}")
    if state != "ALL":
        empty += "; use --state all to include every state"
    cells = ([cells[name] for name in headings] for cells in shown)
    return show(arguments, rows, headings, cells, cut=("NAME", "KEY", "TAGS"), empty=empty, which=order, hint=hint)


def _matches(
    space: SpaceReader, arguments: argparse.Namespace, state: str | None, parent_id: str | None
) -> Iterator[Row]:
    tags = arguments.tag or []
    listed = space.rows(
        "/scopes",
        "scopes",
        None if len(tags) > 1 else arguments.limit + 1,
        parentId=parent_id,
        effective=state,
        key=arguments.key,
        tag="=".join(tags[0]) if tags else None,  # the cluster filters by one tag
        order="newest" if arguments.newest else None,
        **time_filter(arguments, space.now),
    )
    return (run for run in listed if all(tag in run["tags"].items() for tag in tags))


def _cells(run: Row, now: datetime) -> Row:
    times = age(run["createdAt"], now), relative(run["deadline"], now)
    cells = run["id"], run["name"], run.get("key"), run["effective"], *times, run["parentId"], format_tags(run) or None
    return dict(zip(HEADINGS, cells, strict=True))


def _key(text: str) -> str:
    if not text:
        raise argparse.ArgumentTypeError("the key is empty")
    return text
