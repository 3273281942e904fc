"""`runstate waits`: who waits, for what, at which place, and who has it."""

import argparse
from collections.abc import Iterator
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING

from runstate_api.cli.client.space_reader import SpaceReader
from runstate_api.cli.core.durations import age, relative
from runstate_api.cli.observe.listing import Row, add_list_options, show

if TYPE_CHECKING:
    from runstate_api.cli.core.types import Commands

# What one may wait for, with the field of the answer that has those who do.
TYPES = {
    "pool": "waiting",
    "quota": "waitingAllowances",
    "claim": "waitingClaims",
    "barrier": "waitingBarriers",
    "once": "runningOnce",
}


def register(commands: "Commands") -> None:
    waits = commands.add_parser(
        "waits",
        help="list who waits, for what, and who has it",
        description="Who stands in line for a pool, a quota or a key, which barriers are not complete, and which once "
        "keys are being run for whoever asks. `runstate explain ID` says more about a place in line.",
    )
    waits.add_argument("--type", choices=tuple(TYPES), help="what is waited for")
    add_list_options(waits, _run, "waits")


def _run(arguments: argparse.Namespace) -> int:
    space = SpaceReader.of(arguments)
    rows = list(islice(_rows(space, arguments.type), arguments.limit))
    cells = [_cells(row, space.now) for row in rows]
    headings = ("WAITS FOR", "PLACE", "WHO", "FOR", "WHO HAS IT", "ID")
    empty = "nobody waits" + (f" for a {arguments.type}" if arguments.type else "")
    return show(arguments, rows, headings, cells, cut=("WAITS FOR", "WHO", "WHO HAS IT"), empty=empty)


def _rows(space: SpaceReader, type_: str | None) -> Iterator[Row]:
    """Every wait, with its `type` added."""
    cursor = None
    while True:
        page = space.get("/ops/waits", cursor=cursor)
        for name, field in TYPES.items():
            if type_ in (None, name):
                yield from ({"type": name, **place} for place in page[field])
        cursor = page["nextCursor"]
        if cursor is None:
            return


def _cells(row: Row, now: datetime) -> tuple[object, ...]:
    match row["type"]:
        case "barrier":
            name, since = row.get("name") or row["barrierId"], row.get("lastArrivalAt")
            who = f"{row['arrived']} of {row['target']}"
            return f"barrier {name}", None, who, since and age(since, now), None, row["barrierId"]
        case "once":
            ends = relative(row["leaseExpiresAt"], now)
            return f"once {row['key']}", None, None, age(row["since"], now), f"{row['holder']} ({ends})", None
    return (
        f"{row['type']} {wanted(row)}",
        row["position"],
        row["holder"],
        age(row["since"], now),
        had_by(row, now),
        row["waiterId"],
    )


def wanted(row: Row) -> str:
    """What a place in line is for, by its name."""
    name = str(row.get("permit") or row.get("allowance") or row.get("key"))
    return name if "units" not in row else f"{name}, {row['units']} of {row['of']}" if "of" in row else name


def had_by(row: Row, now: datetime) -> str:
    """Who has what a place in line is for, and when it may come free."""
    holders = [f"{held['holder']} ({relative(held['leaseExpiresAt'], now)})" for held in row["heldBy"]]
    if "free" in row:
        holders.insert(0, f"{row['free']} free")
    if "until" in row:
        holders.insert(0, f"cools down, again {relative(row['until'], now)}")
    return ", ".join(holders)
