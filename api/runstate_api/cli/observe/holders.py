"""`runstate holders`: list current leases and their holders."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice

from runstate_api.cli.client.space_reader import SpaceReader, segment
from runstate_api.cli.common.listing import Row, add_list_options, add_run_option, kind_name, show
from runstate_api.cli.common.run_lookup import find_run
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.core.types import Commands

TYPES = ("claim", "once", "permit", "job", "message", "hold")

# A lease is marked late when less than 1/6 of it remains. A healthy holder renews well before that.
LATE_LEASE_DIVISOR = 6


def register(commands: Commands) -> None:
    holders = commands.add_parser(
        "holders",
        help="list current leases and their holders",
        description="List the claims, once keys, pool units, holds, jobs and messages that are currently held. `late` "
        "marks a lease that its holder should already have renewed. When the lease expires, another worker can take "
        "over.",
    )
    holders.add_argument(
        "--type", type=kind_name, choices=TYPES, help="show only this type of resource (`permit` means pool units)"
    )
    holders.add_argument("--holder", metavar="NAME", help="show only this holder's leases")
    add_run_option(holders, "show only leases in this run and its descendants")
    add_list_options(holders, _run, "leases")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.from_arguments(arguments)
    run_id = find_run(space, arguments.of_run)
    held = (
        {"holder": worker["holder"], **holding}
        for worker in _workers(space, run_id)
        for holding in worker["holds"]
        if arguments.holder in (None, worker["holder"]) and arguments.type in (None, kind_name(holding["kind"]))
    )
    rows = list(islice(held, arguments.limit + 1))
    cells = (
        (
            held["holder"],
            kind_name(held["kind"]),
            held.get("label") or held["name"],
            held.get("units"),
            held["generation"],
            age(held["since"], space.now),
            lease_left(held, space.now),
        )
        for held in rows
    )
    headings = ("HOLDER", "TYPE", "NAME", "UNITS", "GENERATION", "AGE", "LEASE EXPIRES")
    return show(arguments, rows, headings, cells, cut=("HOLDER", "NAME"), empty="no holders found")


def lease_left(held: Row, now: datetime) -> str:
    """Format the time until a lease expires, adding "late" if its renewal is overdue."""
    left = (datetime.fromisoformat(held["leaseExpiresAt"]) - now).total_seconds()
    return f"{relative(held['leaseExpiresAt'], now)}" + (
        " late" if left * LATE_LEASE_DIVISOR < held["leaseSeconds"] else ""
    )


def _workers(space: SpaceReader, run_id: str | None) -> Iterator[Row]:
    path, plural = ("/ops/holders", "holders") if run_id is None else (f"/ops/runs/{segment(run_id)}", "workers")
    cursor = None
    while True:
        page = space.get(path, cursor=cursor)
        yield from page[plural]
        cursor = page["nextCursor"]
        if cursor is None:
            return
